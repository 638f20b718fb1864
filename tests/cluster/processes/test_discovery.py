"""Every process finds its cluster, and unrelated processes stay apart.

The tests for mpirun, mpiexec.hydra and srun use the real launchers, and are skipped if those are missing.
"""

import os
import pickle
import shutil
import subprocess
import sys
import textwrap

import pytest

import dsm
from dsm.system.processes import proc
from dsm.testing import Cluster
from dsm.worker.discovery import launchers, rank_counts

HEAD = """
import multiprocessing, os, subprocess, sys

def count(_=None):
    import dsm
    node = dsm.attach()
    with node.lock("count"):
        node.array("count", 1)[0] += 1
    return node.cluster

if __name__ == "__main__":
"""
CHILD = "import dsm; input(); print(dsm.attach().cluster, flush=True); input()"
LAUNCHERS = {
    "mpirun": ["mpirun", "--allow-run-as-root", "--oversubscribe"],
    "mpiexec": ["mpiexec.hydra"],
    "srun": ["srun", "--nodes=1", "--immediate=20"],
}
STEP = {"SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_TASKS_PER_NODE": "2"}


@pytest.fixture(autouse=True)
def _no_node(monkeypatch):
    monkeypatch.setenv("DSM_NODE", "")


@pytest.fixture
def run(tmp_path):
    """Run the main part of a program, after the words of a launcher; return the words that it prints."""

    def run(main, *words, **variables):
        (tmp_path / "program.py").write_text(HEAD + textwrap.indent(textwrap.dedent(main), "    "))
        done = subprocess.run(
            [*words, sys.executable, "program.py"], cwd=tmp_path, env=os.environ | variables,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    return run


@pytest.fixture(params=LAUNCHERS)
def launcher(request):
    words = LAUNCHERS[request.param]
    if not shutil.which(words[0]):
        pytest.skip(f"{words[0]} is not installed")
    if request.param == "srun" and "SLURM_CONF" not in os.environ:
        pytest.skip("SLURM_CONF names no Slurm cluster")
    return [*words, "-n", "2"]


def start_child(*words, **variables):
    return subprocess.Popen(
        [*words, sys.executable, "-c", CHILD], env=os.environ | variables, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
    )  # fmt: skip


def cluster_of(child):
    print(file=child.stdin, flush=True)
    cluster = child.stdout.readline().strip()
    assert cluster
    return cluster


def unshare(*options):
    words = ["unshare", *options]
    if not shutil.which("unshare") or subprocess.run([*words, "true"], capture_output=True).returncode:
        pytest.skip("cannot create namespaces")
    return words


def set_variables(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize("private", ["0", "1"])
def test_a_pool_that_started_before_the_import_joins_its_parent(run, private):
    main = """
        with multiprocessing.get_context("forkserver").Pool(1) as pool:
            print(count() == pool.apply(count))
    """
    assert run(main, DSM_PRIVATE=private) == ["True"]


def test_siblings_that_attach_at_once_leave_their_arrays_to_the_parent(run):
    main = """
        methods = ["fork", "spawn", "forkserver"]
        children = [multiprocessing.get_context(method).Process(target=count) for method in methods]
        for child in children:
            child.start()
        for child in children:
            child.join()
        import dsm
        node = dsm.attach()
        print(node.open("count")[0], node.rank, node.size)
    """
    assert run(main) == ["3.0", "0", "1"]


def test_a_private_program_shares_the_node_of_a_worker_that_attached_first(run):
    main = """
        with multiprocessing.get_context("fork").Pool(1) as pool:
            print(pool.apply(count) == count())
    """
    assert run(main, DSM_PRIVATE="1") == ["True"]


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_worker_recognizes_a_parent_that_it_may_not_inspect(run, method):
    main = f"""
        import ctypes
        ctypes.CDLL(None).prctl(4, 0, 0, 0, 0)  # PR_SET_DUMPABLE, which setuid clears too
        with multiprocessing.get_context("{method}").Pool(1) as pool:
            print(pool.apply(count) == count())
    """
    assert run(main, *unshare("--map-user=1000")) == ["True"]


@pytest.mark.skipif(not proc.has_random_stack(), reason="address randomization is off")
def test_an_orphaned_fork_joins_its_program(run):
    main = """
        here, there = multiprocessing.Pipe()
        if not os.fork():
            if not os.fork():
                here.close()
                there.send(there.recv() == count())
            os._exit(0)
        os.wait()
        here.send(count())
        print(here.recv())
    """
    assert run(main) == ["True"]


@pytest.mark.parametrize("forget", [[], ["env", "-u", "DSM_NODE"]])
def test_a_child_in_another_network_namespace_gets_an_error(forget):
    command = [*unshare("--map-root-user", "--net"), *forget, sys.executable, "-c", CHILD]
    with dsm.attach():
        done = subprocess.run(command, input="\n\n", capture_output=True, text=True, timeout=60)
    assert "in another network namespace" in done.stderr


def test_a_process_without_standard_streams_can_attach(run):
    main = """
        output = os.dup(1)
        os.closerange(0, 3)
        count()
        os.write(output, b" ".join(os.readlink(b"/proc/self/fd/%d" % number) for number in range(3)))
    """
    assert run(main) == ["/dev/null"] * 3


def test_separate_programs_get_separate_clusters_and_a_late_parent_is_warned():
    with start_child() as first, start_child() as second:
        assert cluster_of(first) != cluster_of(second)
        with pytest.warns(RuntimeWarning, match="attached first"):
            dsm.attach().close()


def test_an_early_child_joins_its_parent_unless_it_asks_for_a_private_cluster(monkeypatch):
    with start_child() as child, Cluster(nodes=1) as cluster:
        monkeypatch.setenv("DSM_NODE", cluster.managers[0].socket)
        with dsm.attach() as node, start_child(DSM_PRIVATE="1") as private:
            assert cluster_of(child) == node.cluster != cluster_of(private)


def test_children_in_other_pid_namespaces_join_their_parent():
    words = unshare("--map-root-user", "--pid", "--fork", "--mount-proc")
    with start_child(*words) as early, dsm.attach() as node, start_child(*words) as late:
        assert cluster_of(early) == cluster_of(late) == node.cluster


def test_a_user_with_a_large_id_can_attach_and_inspect(run):
    main = """
        from dsm.inspection import ask_status, socket_name
        print(count() == ask_status(socket_name(os.environ["DSM_NODE"])).cluster)
    """
    assert run(main, *unshare("--map-user=3000000000")) == ["True"]


def _send(node):
    return pickle.dumps(dsm.ref(node.array("sent", 3, fill=7)))


def test_a_reference_finds_its_cluster_and_never_starts_a_node():
    with Cluster(nodes=1) as cluster:
        (sent,) = cluster.all(_send)
        array = pickle.loads(sent).array()
        with dsm.attach():
            assert array.sum() == 21
    with pytest.raises(dsm.UsageError, match="no node on this host"):
        pickle.loads(sent).array()


def test_a_job_is_one_cluster_with_the_ranks_of_its_launcher(run, launcher):
    main = """
        import dsm
        node = dsm.attach()
        ranks = map(os.environ.get, ["OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"])
        assert (node.rank, node.size) == (int(next(filter(None, ranks))), 2)
        count()
        node.barrier()
        os.write(1, b"%d " % node.open("count")[0])
    """
    assert run(main, *launcher) == ["2", "2"]


def test_a_rank_lasts_as_long_as_the_script_that_runs_its_programs(run, launcher):
    main = """
        import dsm
        ranks = map(os.environ.get, ["OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"])
        if next(filter(None, ranks)) == "1":
            for _ in range(2):
                subprocess.run([sys.executable, "-c", "import dsm; dsm.attach().barrier(timeout=20)"])
        else:
            try:
                while True:
                    dsm.attach().barrier(timeout=20)
                    print("met")
            except dsm.BrokenBarrierError:
                print("broken")
    """
    assert run(main, *launcher) == ["met", "met", "broken"]


def test_a_rank_finds_the_arrays_of_one_that_has_exited(run, launcher):
    main = """
        import dsm
        count()
        print(dsm.attach().open("count")[0])
    """
    assert sorted(run(main, *launcher, "flock", "turn")) == ["1.0", "2.0"]


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        (STEP | {"SLURM_STEP_TASKS_PER_NODE": "1(x2)"}, "cannot see the launcher"),
        ({"PMI_RANK": "0", "PMI_SIZE": "4", "MPI_LOCALNRANKS": "2"}, "cannot see the launcher"),
        (STEP, "cannot see the launcher"),
        (STEP | {"SLURM_PROCID": "2"}, "SLURM_PROCID is 2"),
        ({"PALS_RANKID": "1", "PMI_SIZE": "2", "PALS_LOCAL_SIZE": "2"}, "cannot see the launcher"),
        ({"PALS_RANKID": "1"}, "Set PMI_SIZE"),
        ({"PALS_RANKID": "1", "PMI_SIZE": "2"}, "PALS_APINFO is not set. Set PALS_LOCAL_SIZE"),
        ({"PALS_RANKID": "1", "PALS_APINFO": __file__}, "unknown format"),
        ({"PMI_ID": "1", "PMI_PORT": "malformed", "MPI_LOCALNRANKS": "2"}, "Set PMI_SIZE"),
        ({"DSM_TORCHRUN": "please"}, "DSM_TORCHRUN is 'please'"),
        ({"DSM_PRIVATE": "please"}, "DSM_PRIVATE is 'please'"),
    ],
)
def test_a_process_that_cannot_join_its_job_does_not_continue_alone(monkeypatch, variables, message):
    set_variables(monkeypatch, variables)
    with pytest.raises(dsm.UsageError, match=message):
        dsm.attach()


@pytest.mark.parametrize(
    "variables",
    [{"SLURM_PROCID": "0", "SLURM_NTASKS": "4"}, dict.fromkeys(STEP, "1") | {"SLURM_PROCID": "0"}],
)
def test_a_batch_script_or_single_task_is_not_a_job(monkeypatch, variables):
    set_variables(monkeypatch, variables)
    assert launchers.find_job(proc.lineage("self")) is None


def test_dsm_run_inside_a_step_has_its_own_ranks(run):
    main = """
        if "DSM_RANK" not in os.environ:
            os.execv(sys.executable, [sys.executable, "-m", "dsm", "run", "-n", "1", "program.py"])
        import dsm
        address = os.environ["DSM_NODE"]
        node = dsm.attach()
        print(node.rank, node.size, os.environ["DSM_NODE"] == address)
    """
    assert run(main, DSM_PRIVATE="1", **STEP)[-3:] == ["0", "1", "True"]


@pytest.mark.parametrize(
    ("command", "per_host", "is_job"),
    [("/spool/job7/slurm_script", "1(x2)", False), ("program", "2", False), ("program", "1(x2)", True)],
)
def test_a_nested_batch_script_is_recognized_if_its_daemon_is_hidden(monkeypatch, command, per_host, is_job):
    inherited = STEP | {"SLURM_STEP_TASKS_PER_NODE": per_host}
    set_variables(monkeypatch, inherited | {"SLURM_PROCID": "0", "SLURM_GTIDS": "0"})
    monkeypatch.setattr(proc, "command_line", lambda _: ["sh", command])
    assert bool(launchers.find_job([proc.origin("self")._replace(parent=1 << 30)])) == is_job


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ("RANK=0 WORLD_SIZE=2 LOCAL_WORLD_SIZE=2 TORCHELASTIC_RUN_ID=none", "set DSM_TORCHRUN=1"),
        ("PMIX_RANK=1", "use `dsm run`"),
        ("DSM_RANK=0 DSM_SIZE=2", "set DSM_NODE"),
        ("WORLD_SIZE=2 DSM_PRIVATE=1", ""),
        ("WORLD_SIZE=1 PMIX_RANK=0 PMI_SIZE=large", ""),
    ],
)
def test_a_rank_that_runs_alone_is_warned_once(monkeypatch, recwarn, settings, remedy):
    set_variables(monkeypatch, dict(each.split("=") for each in settings.split()))
    for _ in range(2):
        dsm.attach().close()
    assert [remedy in str(each.message) for each in recwarn] == ([True] if remedy else [])


@pytest.mark.parametrize(
    ("mapping", "local_size", "size"),
    [("(0,1,1)", 3, 3), ("(0,12,4)", 4, 48), ("[(0,1,2),1]x2,0", 5, 7), ("[[(0,2,1)]x2,2]x3", 6, 15)],
)
def test_the_mapping_of_hydra_gives_the_size(mapping, local_size, size):
    assert rank_counts.size_of_mapping(f"rc=0 value=(vector,{mapping}) found=1\n", 0, local_size) == size


@pytest.mark.parametrize("answer", ["", "rc=1", "rc=0 value=(vector,(0,2,1))"])
def test_an_incomplete_mapping_is_refused(answer):
    with pytest.raises(ValueError, match="every rank"):
        rank_counts.size_of_mapping(answer, 0, 3)
