"""The hosts of a launcher's job find each other, fail together, and keep their pages until all finish."""

import contextlib
import importlib.util
import os
import sys
import textwrap

import pytest

from dsm.testing.network import ip
from helpers.hosts import assert_idle, engines_only
from helpers.launchers import every_engine, intel, mpich, openmpi, slurm

needs_mpi4py = pytest.mark.skipif(not importlib.util.find_spec("mpi4py"), reason="mpi4py is not installed")
PRELUDE = """
import contextlib, os, select, signal, sys, time, dsm
from dsm.system.processes.pidfd import open_pidfd
signal.alarm(40)
rank = int(next(filter(None, map(os.environ.get, ["OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"]))))
def say(text):
    os.write(1, f"{text}\\n".encode())
"""
REFUSED = """
    try:
        dsm.attach()
    except dsm.DSMError as error:
        say(error)
"""


@pytest.fixture
def run(engine, hosts):
    """Run a program, check that it leaves nothing behind, and return its sorted lines."""
    with engine(hosts) as launcher:

        def run(program, *wrapper, size=2, status=0):
            done = launcher.run(*launcher.python(size, *wrapper), "-c", PRELUDE + textwrap.dedent(program))
            assert done.returncode == status, done.stdout + done.stderr
            assert_idle(hosts, launcher.daemons)
            assert not list(hosts.home.parent.glob("*/.dsm*"))
            return sorted(done.stdout.splitlines())

        yield run


@pytest.mark.parametrize(
    "engine", [slurm, *(pytest.param(e, marks=engines_only) for e in (openmpi, mpich, intel))]
)
@pytest.mark.parametrize("early", [0, pytest.param(1, marks=engines_only)])
def test_a_host_that_finishes_early_keeps_its_pages(run, early):
    program = f"""
        with dsm.attach() as node:
            assert len(node.nodes) == 2
            pids = node.array("pids", 1, "i8")
            data = node.array("data", 100_000)
            if rank == {early}:
                data[:], pids[0] = 1, os.getpid()
            node.barrier()
            if rank != {early}:
                with contextlib.suppress(dsm.BrokenBarrierError):
                    node.barrier()
                if "SLURM_PROCID" in os.environ:  # Slurm may kill the node once that rank has exited
                    assert not select.select([open_pidfd(pids[0])], [], [], 0.5)[0]
                else:
                    with contextlib.suppress(ProcessLookupError):
                        select.select([open_pidfd(pids[0])], [], [])
                say(data.sum())
    """
    assert run(program) == ["100000.0"]


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_a_lingering_rank_releases_its_locks_and_breaks_the_barrier(run):
    program = """
        node = dsm.attach()
        data, lock = node.array("data", 1, consistency="release"), node.lock("lock")
        if rank == 1:
            lock.acquire()
        node.barrier()
        if rank == 1:
            data[0] = 7
        else:
            with contextlib.suppress(dsm.DSMError):
                lock.acquire()
            try:
                node.barrier()
            except dsm.BrokenBarrierError:
                say(data[0])
    """
    assert run(program) == ["7.0"]


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_a_rank_with_an_error_status_does_not_linger(run):
    program = """
        node = dsm.attach()
        pids = node.array("pids", 2, "i8")
        pids[rank] = os.getpid()
        node.barrier()
        other = open_pidfd(pids[1])
        node.barrier()
        if rank == 1:
            sys.exit(3)
        select.select([other], [], [])
        say("exited")
    """
    assert run(program, status=3) == ["exited"]


@engines_only
@every_engine
def test_the_programs_of_a_script_share_the_cluster(run):
    program = """
        node = dsm.attach()
        counts = node.array("counts", node.size)
        counts[rank] += 1
        node.barrier()
        say(counts.sum())
        node.barrier()
    """
    assert run(program, "sh", "-c", '"$@" && "$@" && true', "sh", size=4) == ["4.0"] * 4 + ["8.0"] * 4


@engines_only
@every_engine
def test_a_manager_is_not_bound_to_the_core_of_its_rank(run):
    program = """
        os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
        say(len(os.sched_getaffinity(dsm.attach()._attachment.attached.manager_pid)))
    """
    assert run(program) == [str(len(os.sched_getaffinity(0)))] * 2


@engines_only
@every_engine
@pytest.mark.parametrize("victim", [0, 1])
def test_a_killed_manager_fails_the_barrier_on_all_hosts(run, victim):
    program = f"""
        try:
            node = dsm.attach()
            node.barrier()
            if rank == {victim}:
                os.kill(node._attachment.attached.manager_pid, signal.SIGKILL)
            while True:
                node.barrier()
        except dsm.DSMError:
            say("failed")
    """
    assert run(program) == ["failed"] * 2


@engines_only
@needs_mpi4py
@pytest.mark.parametrize("engine", [openmpi])
@pytest.mark.parametrize("before", ["os.environ['HOME'] = '/nonexistent'", "dsm.attach()"])
def test_mpi4py_replaces_the_shared_directory_or_starts_later(run, before):
    program = f"""
        {before}
        from mpi4py import MPI
        say(len(set(MPI.COMM_WORLD.allgather(dsm.attach().cluster))))
    """
    assert run(program, size=4) == ["1"] * 4


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_every_rank_names_the_remedy_if_no_directory_is_shared(run, tmp_path):
    program = f"    if rank > 1: os.environ['DSM_RENDEZVOUS'] = '{tmp_path}'" + REFUSED
    lines = run(program, "env", "DSM_JOIN_TIMEOUT=6", size=4)
    assert ["DSM_RENDEZVOUS" in line for line in lines] == [True] * 4


@engines_only
@pytest.mark.parametrize("engine", [openmpi])
def test_the_error_names_the_host_and_the_unreachable_address(run, hosts):
    ip("-n", hosts.network.hosts[0], "addr", "add", "192.0.2.1/32", "dev", "net0")
    program = "    if rank < 2: os.environ['DSM_INTERFACE'] = '192.0.2.1'" + REFUSED
    lines = run(program, "env", "DSM_JOIN_TIMEOUT=6", size=4)
    assert ["192.0.2.1:" in line for line in lines] == [True] * 4
    assert all("host beta cannot reach" in line for line in lines[2:])


@engines_only
@every_engine
def test_a_stale_file_is_replaced(run):
    program = """
        from dsm.system.join_token import JoinToken
        from dsm.worker.runtime import process_tree as relatives
        from dsm.worker.discovery import token_file as invitationfile, launchers
        job = launchers.find_job(relatives.own_lineage())
        path = invitationfile.path_for(launchers.cluster_wide_name(job))
        if rank == 1:
            invitationfile.write(path, JoinToken("old", ("127.0.0.1:1",), "0" * 64))
        while not os.path.exists(path):
            os.sched_yield()
        say(dsm.attach().node_id == rank)
    """
    assert run(program) == ["True"] * 2


@engines_only
@pytest.mark.parametrize("engine", [openmpi, mpich, intel])
def test_the_launcher_still_ends_the_job_when_a_rank_is_killed(engine, hosts):
    program = """
dsm.attach().barrier()
if rank == 1:
    os.kill(os.getpid(), signal.SIGKILL)
signal.signal(signal.SIGALRM, lambda *_: say("survived"))
signal.pause()
"""
    with engine(hosts) as launcher:
        done = launcher.run(*launcher.python(2), "-c", PRELUDE + program)
    assert done.returncode != 0
    assert "survived" not in done.stdout


@engines_only
@pytest.mark.parametrize("engine", [slurm, openmpi, mpich, intel])
@pytest.mark.parametrize("setting", ["DSM_RENDEZVOUS=launcher", "HOME=/nonexistent", "HOME=/dev/shm"])
def test_the_launcher_replaces_the_shared_directory(run, setting):
    program = """
        node = dsm.attach()
        node.barrier()
        if rank == 3:  # the launcher must not kill this rank when the others exit
            time.sleep(1)
        say(len(node.nodes))
    """
    assert run(program, "env", setting, size=4) == ["2"] * 4


@engines_only
@needs_mpi4py
@pytest.mark.parametrize(
    ("engine", "before"), [(openmpi, "import mpi4py.MPI"), (mpich, "import mpi4py.MPI"), (mpich, "pass")]
)
def test_mpi_works_if_the_launcher_passes_the_join_token(run, engine, before):
    program = f"""
        {before}
        node = dsm.attach()
        from mpi4py import MPI
        say(MPI.COMM_WORLD.allgather(node.cluster).count(node.cluster))
    """
    mpich_over_tcp = [f"MPI4PY_LIBMPI={sys.prefix}/mpich/lib/libmpi.so.12", "UCX_TLS=tcp,self"]
    settings = mpich_over_tcp if engine is mpich else []
    assert run(program, "env", "DSM_RENDEZVOUS=launcher", *settings, size=4) == ["4"] * 4


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_a_private_etcd_is_refused(run):
    assert ["etcd://HOST:PORT" in line for line in run(REFUSED, "env", "DSM_METADATA=etcd")] == [True] * 2


@engines_only
@every_engine
@pytest.mark.parametrize(
    ("seconds", "attaches"), [(0, False), (10, False), (10, True)], ids=["exits", "exits-late", "is-late"]
)
def test_a_barrier_waits_for_an_unattached_rank_as_long_as_it_runs(run, seconds, attaches):
    program = f"""
        if rank == 3:
            time.sleep({seconds})
            if not {attaches}:
                sys.exit()
        try:
            dsm.attach().barrier()
            say("passed")
        except dsm.BrokenBarrierError as error:
            say("rank 3 on node 1" in str(error))
    """
    assert run(program, size=4) == (["passed"] * 4 if attaches else ["True"] * 3)


@engines_only
@pytest.mark.parametrize(
    ("engine", "command"),
    [
        (slurm, "srun -N 2 -m cyclic"),
        (openmpi, "mpirun --host beta:2,alpha:2 --map-by node"),
        (mpich, "mpiexec.hydra -hosts beta,alpha"),
    ],
)
def test_ranks_may_be_uneven_and_interleaved(engine, command, hosts):
    program = PRELUDE + "node = dsm.attach(); node.barrier(); say((node.rank, node.node_id))"
    with engine(hosts) as launcher:
        said = launcher.output(*command.split(), "-n", "3", sys.executable, "-c", program)
    assert sorted(said.splitlines()) == ["(0, 0)", "(1, 1)", "(2, 0)"]


@engines_only
@pytest.mark.parametrize("channel", ["", "launcher"])
def test_mpiexec_inside_a_slurm_job(hosts, channel):
    program = PRELUDE + "node = dsm.attach(); node.barrier(); say(node.node_id)"
    with mpich(hosts), slurm(hosts) as launcher:
        command = f"salloc -N 2 mpiexec.hydra -n 2 env DSM_RENDEZVOUS={channel} DSM_TLS=1"
        assert sorted(launcher.output(*command.split(), sys.executable, "-c", program).split()) == ["0", "1"]
        assert_idle(hosts, launcher.daemons)


@engines_only
@needs_mpi4py
@pytest.mark.parametrize("engine", [openmpi])
@pytest.mark.parametrize("late", [0, 1])
def test_mpi_starts_after_a_host_was_late(run, late):
    program = f"""
        select.select([], [], [], 13 if rank == {late} else 0)
        dsm.attach()
        from mpi4py import MPI
        say(MPI.COMM_WORLD.allreduce(1))
    """
    assert run(program) == ["2"] * 2


@engines_only
@needs_mpi4py
@pytest.mark.parametrize("engine", [openmpi])
def test_mpi_raises_an_error_instead_of_hanging_after_pmix(run):
    program = REFUSED.replace("dsm.attach()", "dsm.attach(); from mpi4py import MPI")
    assert ["has used PMIx" in line for line in run(program, "env", "DSM_RENDEZVOUS=launcher")] == [True] * 2


@engines_only
@needs_mpi4py
@pytest.mark.parametrize("engine", [openmpi])
def test_the_broadcast_carries_the_error_of_rank_0(run):
    lines = run("    import mpi4py.MPI" + REFUSED, "env", "DSM_INTERFACE=missing")
    assert ["alpha has no network interface" in line for line in lines] == [True] * 2


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_no_copy_remains_on_a_host_that_never_attaches(run):
    (line,) = run("    if rank > 0: sys.exit()" + REFUSED, "env", "DSM_JOIN_TIMEOUT=6", size=4)
    assert "only 1 of the job's hosts" in line


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_all_ranks_wait_for_managers_that_start_slowly(run):
    program = """
    from dsm.system.processes import manager_process
    slow = "import runpy, time; any(map((time.time() + 8).__lt__, iter(time.time, 0))); "
    manager_process.MANAGER_ARGUMENTS = "-c", slow + "runpy.run_module('dsm.manager', run_name='__main__')"
    node = dsm.attach()
    node.barrier()
    say(node.size)"""
    assert run(program, "env", "DSM_JOIN_TIMEOUT=4", size=4) == ["4"] * 4


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_a_rank_stops_waiting_for_a_node_that_never_answers(run):
    program = """
    from dsm.system.processes.manager_process import listen_at
    from dsm.worker.runtime import process_tree as relatives
    from dsm.worker.discovery import launchers
    job = launchers.find_job(relatives.own_lineage())
    stalled = listen_at(relatives.address_of(job.daemon, job.identity))"""
    lines = run(program + REFUSED, "env", "DSM_JOIN_TIMEOUT=1")
    assert ["no manager answered" in line for line in lines] == [True] * 2


@engines_only
@every_engine
def test_only_slurm_passes_the_join_token_to_a_pool_that_attaches_first(run, engine):
    program = """
        import multiprocessing
        def count():
            try:
                return f"{len(dsm.attach().nodes)} nodes"
            except dsm.UsageError as error:
                return error
        with multiprocessing.get_context("fork").Pool(1) as pool:
            say(pool.apply(count))
    """
    expected = "2 nodes" if engine is slurm else "before you start child processes"
    assert [expected in line for line in run(program, "env", "DSM_RENDEZVOUS=launcher")] == [True] * 2


@engines_only
@every_engine
def test_a_job_ignores_the_private_node_of_the_program_that_launched_it(engine, hosts):
    driver = "import dsm, subprocess, sys; dsm.attach(); subprocess.run(sys.argv[1:], check=True)"
    program = PRELUDE + "node = dsm.attach(); node.barrier(); say(node.node_id)"
    with engine(hosts) as launcher:
        said = launcher.output(sys.executable, "-c", driver, *launcher.python(2), "-c", program)
    assert sorted(said.split()) == ["0", "1"]


@engines_only
@pytest.mark.parametrize("engine", [slurm])
def test_a_rank_with_many_open_files_starts_its_node(run):
    program = """
        import resource
        resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
        files = [os.dup(1) for _ in range(1024)]
        say(dsm.attach().node_id)
    """
    assert run(program) == ["0", "1"]


@engines_only
@every_engine
def test_ranks_use_nodes_that_were_started_by_hand(engine, hosts):
    program = """
try:
    node = dsm.attach()
    data = node.array("data", 2)
    data[node.rank] += 1
    node.barrier("all", parties=2)
    say((node.node_id, node.rank, int(data.sum())))
except dsm.UsageError as error:
    say(error)
"""
    with engine(hosts) as launcher, contextlib.ExitStack() as stack:
        for host, options in enumerate(["--listen alpha:7000", "--listen beta:0 --join alpha:7000"]):
            command = f"dsm node --secret-file secret --name a0 --tls=off {options}".split()
            assert "listens" in stack.enter_context(launcher.start(*command, host=host)).stdout.readline()

        def job(setup):
            command = launcher.python(2, "env", "DSM_NODE=@dsm-a0")
            return sorted(launcher.output(*command, "-c", PRELUDE + setup + program).splitlines())

        assert job("") == ["(0, 0, 2)", "(1, 1, 2)"]
        assert job("os.environ['DSM_RANK'] = str(1 - rank)") == ["(0, 1, 4)", "(1, 0, 4)"]
        assert ["runs without TLS" in line for line in job("os.environ['DSM_TLS'] = 'on'")] == [True] * 2


@engines_only
@pytest.mark.parametrize("engine", [slurm])
@pytest.mark.parametrize("seconds", [0, 8], ids=["before-its-report", "after-its-report"])
def test_the_unattached_ranks_of_a_dead_node_count_as_dead(run, seconds):
    program = f"""
        if rank == 3:
            select.select([], [], [], {2 * seconds})
            sys.exit()
        node = dsm.attach()
        if rank == 2:
            select.select([], [], [], {seconds})
            os.kill(node._attachment.attached.manager_pid, signal.SIGKILL)
            os._exit(0)
        node.barrier()
        say(node.alive)
    """
    assert run(program, "env", "DSM_REPLICAS=1", size=4) == ["(0, 1)"] * 2
