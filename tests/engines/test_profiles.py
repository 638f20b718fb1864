"""DSM_PROFILE under real launchers, on two hosts."""

import json
import signal
import sys

import pytest

from helpers.hosts import engines_only
from helpers.launchers import every_engine, openmpi, ssh

PROGRAM = """
import signal, sys, time, dsm
node = dsm.attach()
for _ in range(3):
    time.sleep(0.3 * (node.rank == 3))
    node.barrier()
if node.rank == 3:
    exec(sys.argv[1])
node.barrier()
"""


def check(hosts, stderr):
    assert stderr.count("on 4 ranks") == 1 and "waiting for rank 3" in stderr, stderr
    summary = json.loads((hosts.home / "profile/summary.json").read_text())
    assert [it["host"] for it in summary["ranks"]] == ["alpha", "alpha", "beta", "beta"]


@every_engine
@pytest.mark.parametrize("end", ["pass", pytest.param("1 / 0", marks=engines_only)])
def test_one_rank_prints_the_summary(hosts, engine, end):
    with engine(hosts) as launcher:
        launcher.environment["DSM_PROFILE"] = "profile"
        options = ("-x", "DSM_PROFILE") if engine is openmpi else ()
        done = launcher.run(*launcher.python(4, *options), "-c", PROGRAM, end)
        assert (done.returncode == 0) == (end == "pass")
        check(hosts, done.stderr)


@engines_only
@every_engine
def test_ctrl_c_prints_the_summary(hosts, engine):
    with engine(hosts) as launcher:
        launcher.environment |= {"DSM_PROFILE": "profile", "SLURM_DISABLE_STATUS": "1"}
        command = launcher.python(4, *(("-x", "DSM_PROFILE") if engine is openmpi else ()))
        with launcher.start(*command, "-c", PROGRAM, "print(flush=True); signal.pause()") as job:
            job.stdout.readline()
            job.send_signal(signal.SIGINT)
            check(hosts, job.communicate(timeout=60)[1])


def test_dsm_run_prints_the_summary_of_its_hosts(hosts):
    (hosts.home / "program.py").write_text(PROGRAM)
    with ssh(hosts) as launcher:
        options = "--hosts", "alpha:2,beta:2", "--profile", "profile"
        check(hosts, launcher.run(sys.executable, "-m", "dsm", "run", *options, "program.py", "pass").stderr)
