"""One serial script runs on two hosts, however its ranks are started."""

import sys

import pytest

from helpers.engine_programs import SERIAL_SCRIPT
from helpers.hosts import assert_idle
from helpers.launchers import every_engine, slurm, ssh
from helpers.other_python import OWN_VERSION, other_python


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
        # These ranks have their hash seeds before dsm runs, so the manual tells users to set one.
        python = launcher.python(4, "env", "PYTHONHASHSEED=1")
        output = launcher.output(*python, save_script(hosts, "workers=9"))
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


def check_refusal(done, version):
    assert done.returncode == 1 and "Segmentation" not in done.stderr
    assert (
        f"on host beta runs Python {version}, but rank 0 on host alpha runs Python {OWN_VERSION}"
        in done.stderr
    )


def mixed_python(hosts):
    """Return a command that runs another version of Python on beta, and that version."""
    other, version = other_python()
    path = hosts.home / "python"
    path.write_text(f'#!/bin/sh\n[ "$(uname -n)" = beta ] && exec {other} "$@"\nexec {sys.executable} "$@"\n')
    path.chmod(0o755)
    return str(path), version


def test_over_ssh_another_version_of_python_is_refused(hosts):
    python, version = mixed_python(hosts)
    with ssh(hosts) as launcher:
        script = save_script(hosts, "hosts='beta:2'")
        check_refusal(launcher.run("env", f"DSM_PYTHON={python}", sys.executable, script), version)


@every_engine
def test_under_a_launcher_another_version_of_python_is_refused(engine, hosts):
    python, version = mixed_python(hosts)
    with engine(hosts) as launcher:
        check_refusal(launcher.run(*launcher.python(4)[:-1], python, save_script(hosts)), version)
        assert_idle(hosts, launcher.daemons)
