"""One serial script runs on two hosts, however its ranks are started."""

import sys

import pytest

from helpers.engine_programs import SERIAL_SCRIPT
from helpers.hosts import assert_idle
from helpers.launchers import every_engine, slurm, ssh


def save_script(hosts, arguments=""):
    (hosts.home / "serial.py").write_text(f"import dsm\nnode = dsm.start({arguments})\n{SERIAL_SCRIPT}")
    return "serial.py"


@pytest.mark.parametrize(
    ("listed", "output"),
    [("beta:2,alpha:2", "serial 4 alpha alpha beta beta\n"), ("beta:2", "serial 3 alpha beta beta\n")],
)
def test_over_ssh_the_first_rank_stays_here(hosts, listed, output):
    with ssh(hosts) as launcher:
        assert launcher.output(sys.executable, save_script(hosts, f"hosts={listed!r}")) == output
        assert_idle(hosts, launcher.daemons)


@every_engine
def test_under_a_launcher_only_the_first_rank_continues(engine, hosts):
    with engine(hosts) as launcher:
        output = launcher.output(*launcher.python(4), save_script(hosts, "workers=9"))
        assert output == "serial 4 alpha alpha beta beta\n"
        assert_idle(hosts, launcher.daemons)


@pytest.mark.parametrize("command", ["salloc", "sbatch"])
def test_a_slurm_allocation_provides_the_hosts(hosts, command):
    with slurm(hosts) as launcher:
        script = f"{sys.executable} {save_script(hosts)} > output 2>&1"
        how = ["sh", "-c", script] if command == "salloc" else ["--wait", "--wrap", script]
        done = launcher.run(command, "-N", "2", "--ntasks", "4", "--ntasks-per-node", "2", *how)
        assert ((hosts.home / "output").read_text(), done.returncode) == (
            "serial 4 alpha alpha beta beta\n",
            0,
        )
        assert_idle(hosts, launcher.daemons)
