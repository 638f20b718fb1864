"""`dsm.start` takes the hosts and processors of its Slurm step or allocation."""

import shlex
import sys

import pytest

from helpers.hosts import assert_idle, private_hosts
from helpers.launchers import slurm
from helpers.waiting import wait_until

#: Prints each rank's host and the number of processors to which Slurm confines it.
SCRIPT = """
import os, socket, sys
import dsm

def place():
    assert {name: os.environ.get(name) for name in kept} == kept
    return f"{socket.gethostname()}:{os.environ.get('SLURM_CPUS_ON_NODE')}"

kept = {name: os.environ.get(name) for name in ("SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK", "LOADED")}
with dsm.start(workers=int(sys.argv[1]) if sys.argv[1:] else None) as node:
    with open("output", "a") as file:
        print(*node.parallel(place), file=file)
"""
PYTHON = f"{sys.executable} script.py"
TWO_BY_TWO = "-N2 --ntasks-per-node=2 --cpus-per-task=2"


def batch(options, script):
    return f"sbatch --output=log {options} --wrap {shlex.quote(script)}"


@pytest.fixture(scope="module")
def cluster():
    with private_hosts() as hosts, slurm(hosts) as launcher:
        (hosts.home / "script.py").write_text(SCRIPT)
        yield launcher


@pytest.fixture
def places(cluster):
    """Run a shell command on alpha, and return the lines that the scripts print."""

    def run(command):
        output, log = cluster.hosts.home / "output", cluster.hosts.home / "log"
        output.write_text(""), log.write_text("")
        done = cluster.run("sh", "-c", command)
        wait_until(lambda: not cluster.output("squeue", "--noheader"), 100)  # `sbatch --wait` polls slowly
        assert (done.returncode, log.read_text()) == (0, ""), done.stdout + done.stderr
        assert_idle(cluster.hosts, cluster.daemons)
        return output.read_text().splitlines()

    return run


def test_the_defaults_for_other_steps_do_not_confine_the_ranks(places):
    defaults = "SRUN_CPUS_PER_TASK=2 SLURM_EXACT=1 SLURM_LABELIO=1 SLURM_STDINMODE=none"
    assert places(batch(TWO_BY_TWO, f"{defaults} {PYTHON}")) == ["alpha:4 alpha:4 beta:4 beta:4"]


def test_a_job_that_exports_nothing_passes_on_what_its_script_has_set(places, cluster):
    loaded = shlex.join(f"{name}={cluster.environment[name]}" for name in ("PATH", "SLURM_CONF"))
    assert places(batch("-N2 -n2 --export=NONE", f"env {loaded} LOADED=1 {PYTHON}")) == ["alpha:1 beta:1"]


def test_a_step_of_one_task_keeps_to_its_own_processors(places):
    script = f"srun -N1 -n1 -c2 --exact -w beta {PYTHON}"
    assert places(batch(TWO_BY_TWO, script)) == ["beta:2 beta:2"]


def test_tasks_with_separate_clusters_divide_their_step(places):
    assert places(f"DSM_PRIVATE=1 srun -n2 -c2 -w beta {PYTHON}") == ["beta:4 beta:4"] * 2


def test_an_interactive_shell_gets_the_tasks_of_its_step(places):
    command = f"echo {PYTHON} | salloc {TWO_BY_TWO} srun --input=0 -N1 -n2 -w beta sh"
    assert places(command) == ["beta:4 beta:4"]


@pytest.mark.parametrize(
    "command", [batch("-N2 -n2", PYTHON), f"salloc -N2 -n2 {PYTHON}"], ids=["sbatch", "salloc"]
)
def test_a_new_allocation_ignores_the_step_that_has_requested_it(places, command):
    assert places(f"srun -n1 -w alpha {command}") == ["alpha:1 beta:1"]


def test_the_shell_of_salloc_gets_the_whole_allocation(places):
    assert places(f"salloc -N2 -n2 srun --interactive --preserve-env {PYTHON}") == ["alpha:1 beta:1"]


@pytest.mark.parametrize(("workers", "expected"), [(1, "alpha:3"), (4, "alpha:3 alpha:3 alpha:3 beta:1")])
def test_a_given_number_of_workers_is_divided_like_the_allocation(places, workers, expected):
    assert places(batch("-N2 -n4", f"{PYTHON} {workers}")) == [expected]


def test_a_script_outside_the_allocation_is_one_of_the_workers(places):
    assert places(f"salloc -n2 -w beta {PYTHON} 2") == ["alpha:None beta:2"]
