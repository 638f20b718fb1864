"""Jobs of real launchers on two hosts compute the right results and leave nothing behind."""

import contextlib
import signal
import sys

import pytest

from helpers import engine_programs
from helpers.documentation import ROOT
from helpers.hosts import assert_idle, engines_only
from helpers.launchers import every_engine, mpich, openmpi, slurm, ssh

PROGRAMS = engine_programs.__file__
EXAMPLES = ROOT / "examples"

#: Prints a line once all ranks run, and then moves a page between the hosts for at most 100 seconds.
BUSY = """
import dsm, os, signal
signal.alarm(100)
node = dsm.attach()
counts = node.array("counts", node.size)
node.barrier()
if node.rank == 0:
    print(os.environ.get("SLURM_JOB_ID", "running"), flush=True)
while True:
    counts[node.rank] += 1
    node.barrier()
"""


@contextlib.contextmanager
def checked(engine, hosts):
    """Yield a launcher, and check that its jobs leave no process and no file."""
    with engine(hosts) as launcher:
        yield launcher
        assert_idle(hosts, launcher.daemons)
        assert [path for path in hosts.home.rglob("*") if not path.is_dir()] == []


@contextlib.contextmanager
def busy_job(launcher, *options):
    """Yield the launcher's process and Slurm's job id."""
    with launcher.start(*launcher.python(4, *options), "-c", BUSY) as job:
        number = job.stdout.readline().strip()
        assert number, job.stderr.read()
        yield job, number


def reports(name, size):
    return [f"{name} {rank}/{size} {'alpha' if rank < size // 2 else 'beta'}" for rank in range(size)]


@every_engine
@pytest.mark.parametrize("size", [4, pytest.param(64, marks=engines_only)])
def test_jacobi_and_columns_with_latency_and_loss(engine, size, lossy_hosts):
    with checked(engine, lossy_hosts) as launcher:
        said = launcher.output(*launcher.python(size), PROGRAMS, "jacobi", "columns")
    assert sorted(said.splitlines()) == sorted(reports("jacobi", size) + reports("columns", size))


@every_engine
def test_a_race_fails_the_job(engine, lossy_hosts, monkeypatch, tmp_path):
    monkeypatch.setenv("DSM_CHECK_RACES", "on")
    program = tmp_path / "count.py"
    program.write_text(
        "import dsm\nnode = dsm.attach()\n"
        "node.array('hits', 1, 'i8', consistency='release')[0] += 2**node.rank"
    )
    with checked(engine, lossy_hosts) as launcher:
        done = launcher.run(*launcher.python(2), str(program))
    assert done.stderr.count("race in array 'hits', element [0]") == 1, done.stderr
    assert done.returncode == 66


@engines_only
@every_engine
def test_the_other_ranks_finish_the_work_of_a_killed_worker(engine, lossy_hosts):
    with checked(engine, lossy_hosts) as launcher:
        *start, python = launcher.python(4)
        # The shell hides the death from the launcher, which might otherwise end the job.
        done = launcher.run(*start, "sh", "-c", '"$@"; true', "sh", python, PROGRAMS, "lose_worker")
        assert sorted(done.stdout.splitlines()) == reports("lose_worker", 4)[:3], done.stderr


@engines_only
@every_engine
def test_a_killed_worker_fails_the_job(engine, hosts):
    with checked(engine, hosts) as launcher:
        done = launcher.run(*launcher.python(4), PROGRAMS, "lose_worker")
        assert done.returncode != 0
        assert ("EXIT CODE: 9" if engine is mpich else "Killed") in done.stdout + done.stderr


@engines_only
@every_engine
@pytest.mark.parametrize("rank", [0, 3])
def test_the_error_of_a_failed_rank_is_visible(engine, rank, hosts):
    program = f"import dsm; node = dsm.attach(); node.barrier(); 1 / (node.rank - {rank}); node.barrier()"
    with checked(engine, hosts) as launcher:
        done = launcher.run(*launcher.python(4), "-c", program)
        assert done.returncode != 0
        assert "ZeroDivisionError" in done.stderr


@engines_only
@every_engine
@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_a_job_ends_with_its_launcher(engine, ending, hosts):
    with checked(engine, hosts) as launcher, busy_job(launcher) as (job, _):
        job.send_signal(ending)
        job.communicate(timeout=30)  # `checked` then verifies that nothing remains


@engines_only
@every_engine
def test_two_jobs_on_the_same_hosts_do_not_meet(engine, hosts):
    with checked(engine, hosts) as launcher, busy_job(launcher) as (job, _):
        program = "import dsm; node = dsm.attach(); assert not node.array('counts', 4).any(); node.barrier()"
        launcher.output(*launcher.python(4), "-c", program)
        assert job.poll() is None


@engines_only
@pytest.mark.parametrize("options", [[], ["--signal=KILL"]], ids=["default", "KILL"])
def test_scancel(options, hosts):
    with checked(slurm, hosts) as launcher, busy_job(launcher) as (job, number):
        launcher.output("scancel", *options, number)
        assert "CANCELLED" in job.communicate(timeout=30)[1]


@engines_only
def test_the_time_limit_of_slurm(hosts):
    with checked(slurm, hosts) as launcher, busy_job(launcher, "--time=1") as (job, number):
        launcher.output("scontrol", "update", f"JobId={number}", "EndTime=now+2")
        assert "DUE TO TIME LIMIT" in job.communicate(timeout=90)[1]  # Slurm checks every 30 seconds


@engines_only
def test_the_example_for_slurm(hosts, tmp_path):
    with checked(slurm, hosts) as launcher:
        log = tmp_path / "log"
        done = launcher.run("sbatch", "--wait", "-D", ROOT, "-o", log, EXAMPLES / "clusters/slurm.sh")
        assert "workers: 8, nodes: 2" in log.read_text()
        assert done.returncode == 0, log.read_text()


@engines_only
@pytest.mark.parametrize("engine", [openmpi, mpich, ssh])
def test_the_examples_that_take_a_list_of_hosts(engine, hosts):
    with checked(engine, hosts) as launcher:
        said = launcher.output(EXAMPLES / f"clusters/{engine.__name__}.sh", "alpha:2,beta:2")
        assert "workers: 4, nodes: 2" in said and "checked" in said


@engines_only
@pytest.mark.parametrize("engine", [slurm, openmpi, mpich, ssh])
def test_the_examples_have_no_race(engine, hosts, monkeypatch, tmp_path):
    monkeypatch.setenv("DSM_CHECK_RACES", "on")
    script, log = EXAMPLES / f"clusters/{engine.__name__}.sh", tmp_path / "log"
    log.touch()
    with checked(engine, hosts) as launcher:
        batch = "sbatch", "--wait", "-D", ROOT, "-o", log, script
        done = launcher.run(*batch) if engine is slurm else launcher.run(script, "alpha:2,beta:2")
    assert "no race found" in done.stderr + log.read_text()
    assert done.returncode == 0


@pytest.mark.parametrize("engine", [openmpi, mpich])
def test_the_example_moves_objects_through_mpi_windows(engine, hosts):
    pytest.importorskip("mpi4py")
    library = ["env", f"MPI4PY_LIBMPI={sys.prefix}/mpich/lib/libmpi.so.12"] if engine is mpich else []
    with checked(engine, hosts) as launcher:
        said = launcher.output(*launcher.python(2, *library), EXAMPLES / "clusters/mpi_windows.py")
    assert sorted(said.splitlines()) == [f"rank {rank}: 12 objects, registrations: 1" for rank in range(2)]
