"""`dsm run` with replicas: nodes die, and the other ranks continue."""

import sys
import textwrap

import pytest

from dsm.launch.losses import NodeLosses
from dsm.system.processes.manager_process import GroupConfigReport
from helpers.commands import CommandProcess

PREAMBLE = """
import os, signal, time
import dsm
from dsm.inspection import ManagerConnection
rank = int(os.environ["DSM_RANK"])
manager = ManagerConnection(os.environ["DSM_NODE"]).pid
"""


@pytest.fixture
def run(tmp_path):
    started = []

    def start(options, program="", **environment):
        script = tmp_path / "program.py"
        script.write_text(PREAMBLE + textwrap.dedent(program))
        words = [sys.executable, "-m", "dsm", "run", "--timeout", "100", *options.split(), str(script)]
        started.append(CommandProcess(words, tmp_path, environment))
        return started[-1]

    yield start
    for job in started:
        job.stop()


def test_barriers_continue_without_a_rank_that_never_attached(run):
    program = """
        if rank == 1:
            os.kill(manager, signal.SIGKILL)
            signal.pause()
        node = dsm.attach()
        node.barrier()
        node.barrier("named")
        print(node.barrier("counted", node.size), node.survivors, node.alive)
    """
    job = run("-n 3 --nodes 3 --replicas 1", program)
    assert job.status() == 75, job.stderr
    assert sorted(job.stdout.splitlines()) == ["0 (0, 2) (0, 2)", "1 (0, 2) (0, 2)"]
    lost, finished = job.stderr.splitlines()[-2:]
    assert "lost node 1 with rank 1" in lost and "2 of 3 ranks finished" in finished


def test_a_worker_may_die_a_moment_before_its_node_stops(run):
    program = """
        node = dsm.attach()
        node.array("only this asks for replicas", 1, replicas=1)
        victim = node.atomic("victim")
        if rank == 1:
            victim.store(manager)
            os.kill(os.getpid(), signal.SIGKILL)
        while 1 in node.alive:
            time.sleep(0.01)
        os.kill(victim.load(), signal.SIGSTOP)
        node.barrier()
        print(node.survivors)
    """
    job = run("-n 2 --nodes 2", program, DSM_FAILURE_TIMEOUT="3")
    assert (job.status(), job.stdout) == (75, "(0,)\n"), job.stderr
    assert "it stopped answering" in job.stderr


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_rank_that_dies_on_a_living_node_breaks_the_barrier(run, replicas):
    program = """
        if rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        node = dsm.attach()
        try:
            node.barrier()
        except dsm.BrokenBarrierError:
            print(node.alive)
    """
    job = run(f"-n 2 --nodes 2 --replicas {replicas} --on-failure continue", program)
    assert (job.status(), job.stdout) == (137, "(0,)\n"), job.stderr


def test_the_loss_of_node_0_ends_the_job_and_suggests_etcd(run):
    program = """
        if rank == 0:
            os.kill(manager, signal.SIGKILL)
        signal.pause()
    """
    job = run("-n 2 --nodes 2", program, DSM_REPLICAS="1")
    assert job.status() == 1
    assert "--metadata etcd" in job.stderr.splitlines()[-1]


def test_each_backup_needs_a_node(run):
    job = run("-n 2 --nodes 2 --replicas 2")
    assert job.status() == 2
    assert "Use --nodes 3 or more" in job.stderr


#: Rank 1 writes without a release and exits.  Rank 0 continues once it has got rank 1's lock.
RANK_1_FINISHES = """
        import select
        from dsm.dashboard.contact import ClusterContact
        from dsm.inspection import ask_status
        from dsm.protocol.wire.monitoring.administration import DrainNode
        node = dsm.attach()
        arrays = [node.array(model, 5000, consistency=model) for model in ("sequential", "release")]
        other = ask_status(os.environ["DSM_NODE"]).nodes[1].pid
        lock = node.lock("held at exit")
        if rank == 1:
            node.atomic("pid").store(os.getpid())
            lock.acquire()
        node.barrier()
        if rank == 1:
            for array in arrays:
                array[:] = 1
            raise SystemExit
        from dsm.system.processes.pidfd import open_pidfd
        select.select([open_pidfd(node.atomic("pid").load())], [], [])
        try:
            lock.acquire()
        except dsm.OwnerDiedError:
            {}
        while 1 in node.nodes:
            time.sleep(0.01)
        print(*(array.sum() for array in arrays))
"""


def test_a_rank_that_finished_before_its_node_died_counts_and_keeps_its_writes(run):
    job = run("-n 2 --nodes 2 --replicas 1", RANK_1_FINISHES.format("os.kill(other, signal.SIGKILL)"))
    assert (job.status(), job.stdout) == (75, "5000.0 5000.0\n"), job.stderr
    lost, finished = job.stderr.splitlines()[-2:]
    assert "SIGKILL" in lost and "2 of 2 ranks finished" in finished


def test_a_drained_node_is_not_reported_as_lost(run):
    drain = """
            contact = ClusterContact(os.environ["DSM_NODE"])
            contact.find()
            with open("secret", "rb") as secret:
                contact.administer(DrainNode(1), secret.read().strip())
    """
    job = run("-n 2 --nodes 2 --replicas 1 --secret-file secret", RANK_1_FINISHES.format(drain))
    assert (job.status(), job.stdout, job.stderr) == (0, "5000.0 5000.0\n", "")


def test_a_node_whose_drain_was_cancelled_can_still_be_lost():
    losses = NodeLosses([range(1), range(1, 2), range(2, 3)])
    losses.update(GroupConfigReport(5, draining=[1, 2]))
    losses.update(GroupConfigReport(6, dead=[2]))
    losses.update(GroupConfigReport(5, draining=[1, 2]))  # from a slower manager
    assert losses.drained == {2}


def test_the_loss_of_a_whole_company_fails_the_job():
    losses = NodeLosses([range(1), range(1, 2), range(2, 3)])
    losses.update(GroupConfigReport(6, dead=[1, 2], lost=[1]))
    assert losses.exit_status() == 1
    assert "data was lost" in list(losses.summary(True))[-1]
