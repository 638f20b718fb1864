"""Every launcher passes the job's certificate on to the other host."""

import pytest

from helpers.hosts import assert_idle, engines_only
from helpers.launchers import mpich, openmpi, slurm, ssh

PROGRAM = """
import dsm, os, sys
node = dsm.attach()
a = node.array("a", (2, 50_000))
a[node.rank] = node.rank + 1
node.barrier()
assert "ssl" not in sys.modules and "PRIVATE KEY" not in str(os.environ)
sys.stdout.write(f"{node._attachment.attached.tls} {a.mean()}\\n")
node.barrier()
"""


@pytest.mark.parametrize(
    "engine", [ssh, *(pytest.param(e, marks=engines_only) for e in (slurm, openmpi, mpich))]
)
def test_a_job_with_tls_on_two_hosts(engine, lossy_hosts, tmp_path):
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    with engine(lossy_hosts) as launcher:
        if engine is ssh:
            command = ["dsm", "run", "--tls", "--hosts", "alpha,beta"]
        else:
            command = ["env", "DSM_TLS=on", *launcher.python(2)]
        assert launcher.output(*command, str(program)).splitlines() == ["True 1.5"] * 2
        assert_idle(lossy_hosts, launcher.daemons)
