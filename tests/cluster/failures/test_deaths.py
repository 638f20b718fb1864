"""Locks, atomics and barriers after the death of a worker, a rank or a node."""

from __future__ import annotations

import ctypes
import os
import re
import secrets
import signal
import subprocess
import sys
import textwrap
from unittest import mock

import pytest

import dsm
from dsm import _native
from dsm.base.limits import OS_PAGE_BYTES
from dsm.base.types import JOB_BARRIER
from dsm.testing import Cluster
from dsm.testing.cluster import ManagerProcess
from helpers.processes import waits_in_futex
from helpers.waiting import wait_until, wait_value

#: Seconds within which a wait must end if it cannot succeed any more.
SOON_S = 10
ITEMS = OS_PAGE_BYTES // 8


def kill(process):
    """Kill a worker or manager, and wait for its end."""
    os.kill(process.pid, signal.SIGKILL)
    process.process.wait()


# ---- functions that workers run --------------------------------------------------------------------


def home_of(node, kind, name, value=0):
    return node._objects.get(kind, name, value).info.home


def name_at(node, kind, home, value=0):
    """Return a name for an object of this kind whose home is node `home`."""
    names = (f"{kind} {number}" for number in range(1000))
    return next(name for name in names if home_of(node, kind, name, value) == home)


def write_under_lock(node, name, value):
    with node.lock(name):
        node.array("protected", (64, ITEMS), "i8")[:] = value


def write_half_and_hang(node, name, value):
    """Change half of 64 pages under the lock, then hang."""
    node.lock(name).acquire()
    pages = node.array("protected", (64, ITEMS), "i8")
    pages[:32] = value
    node.atomic("half").store(1)
    signal.pause()


def see_half(node):
    return node.atomic("half").load() == 1


def repair(node, name, value):
    """Acquire the lock of the dead owner and repair the pages; return their old contents and the error."""
    lock = node.lock(name)
    try:
        with lock:
            return None
    except dsm.OwnerDiedError as error:
        said = str(error)
    pages = node.array("protected", (64, ITEMS), "i8")
    found = sorted({(row // 32, int(item)) for row in range(64) for item in set(pages[row].tolist())})
    pages[:] = value
    lock.consistent()
    with lock:
        return found, said


def read_under_lock(node, name):
    with node.lock(name):
        return sorted(set(node.array("protected", (64, ITEMS), "i8").ravel().tolist()))


def acquire(node, name):
    return node.lock(name).acquire()


def release(node, name):
    node.lock(name).release()


def acquire_and_release(node, name):
    with node.lock(name):
        return True


def meet(node, name=None, parties=None):
    return node.barrier(name, parties)


def meet_or_say(node, name=None, parties=None):
    try:
        return node.barrier(name, parties)
    except dsm.BrokenBarrierError as error:
        return str(error)


def meet_often(node, name, parties, rounds):
    for _ in range(rounds):
        node.barrier(name, parties)


def reset_and_meet(node, name=None, parties=None):
    node.reset_barrier(name, parties)
    return meet_or_say(node, name, parties)


def use_lock(node, name):
    return node.lock(name).acquire(timeout=5)


def count(node, name):
    return node.atomic(name).fetch_add()


def close(node):
    node.close()


def waits(worker):
    """Whether a worker waits for its manager.  It must have opened the object before, which waits as well."""
    return waits_in_futex(worker.pid)


# ---- locks -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("nodes", "workers"), [(1, 3), (2, 2)])
def test_the_next_owner_of_a_lock_sees_all_writes_of_a_killed_one(nodes, workers):
    with Cluster(nodes, workers) as cluster:
        first, *others, last = cluster.workers
        first.call(write_under_lock, "state", 1)
        first.start(write_half_and_hang, "state", 2)
        wait_until(lambda: others[0].call(see_half))
        after = last.start(repair, "state", 3)
        kill(first)
        found, said = after.result(SOON_S)
        assert found == [(0, 2), (1, 1)]
        assert "rank 0 on node 0 died while holding it" in said
        assert others[0].call(read_under_lock, "state") == [3], "only one owner gets the error"


def test_a_worker_that_is_killed_while_it_waits_for_a_lock_does_not_get_it():
    with Cluster(nodes=2, workers=2) as cluster:
        holder, other, victim, last = cluster.workers
        name, barrier = holder.call(name_at, "lock", 0), holder.call(name_at, "barrier", 0, 2)
        holder.call(acquire, name)
        met = victim.start(meet, barrier, 2)
        holder.call(meet, barrier, 2)
        met.result(SOON_S)
        victim.call(home_of, "lock", name)
        victim.start(acquire_and_release, name)
        wait_until(lambda: waits(victim))
        ends = [worker.start(acquire_and_release, name) for worker in (other, last)]
        waiting = holder.start(meet_or_say, barrier, 2)
        kill(victim)
        # Before the home learns of the death, it could still give the lock to the dead worker.
        assert "rank 2 on node 1 died" in waiting.result(SOON_S)
        holder.call(release, name)
        assert [end.result(SOON_S) for end in ends] == [True, True]


def test_the_error_names_the_killed_node_whose_worker_held_the_lock():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        name = first.call(name_at, "lock", 0)
        second.call(acquire, name)
        waiting = first.start(acquire, name)
        wait_until(lambda: waits(first))
        kill(cluster.managers[1])
        with pytest.raises(
            dsm.OwnerDiedError, match=r"node 1 died, and a worker there held it.*consistent\(\)"
        ):
            waiting.result(SOON_S)


def test_a_lock_and_an_atomic_are_lost_with_their_home():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        lock, atomic = (first.call(name_at, kind, 1) for kind in ("lock", "atomic"))
        second.call(acquire, lock)
        first.call(count, atomic)
        waiting = first.start(acquire, lock)
        wait_until(lambda: waits(first))
        kill(cluster.managers[1])
        lost = "its home, node 1, has died. Use another name"
        with pytest.raises(dsm.PageLostError, match=f"{re.escape(repr(lock))}.*{lost}"):
            waiting.result(SOON_S)
        for name, use in ((lock, use_lock), (atomic, count)):
            with pytest.raises(dsm.PageLostError, match=f"{re.escape(repr(name))}.*{lost}"):
                first.call(use, name)
        assert first.call(use_lock, first.call(name_at_living, "lock", 0))


def name_at_living(node, kind, home):
    """Like `name_at`, but skip the names of lost objects."""
    for number in range(1000):
        try:
            if home_of(node, kind, f"new {number}") == home:
                return f"new {number}"
        except dsm.PageLostError:
            continue
    return None


# ---- named barriers --------------------------------------------------------------------------------


@pytest.mark.parametrize(("nodes", "workers"), [(1, 3), (3, 1)])
@pytest.mark.parametrize("where", ["inside", "between"])
def test_the_death_of_a_member_breaks_a_named_barrier(nodes, workers, where):
    with Cluster(nodes, workers) as cluster:
        futures = [worker.start(meet_often, "named", 3, 5) for worker in cluster.workers]
        assert [future.result() for future in futures] == [None] * 3
        *survivors, victim = cluster.workers
        waiting = survivors[0].start(meet_or_say, "named", 3)
        if where == "inside":
            victim.start(meet, "named", 3)
            wait_until(lambda: waits(victim) and waits(survivors[0]))
        kill(victim)
        # The other survivor arrives only after the home has learned of the death.
        died = f"rank 2 on node {nodes - 1} died"
        assert died in waiting.result(SOON_S)
        assert died in survivors[1].call(meet_or_say, "named", 3)
        assert "died" in survivors[0].call(meet_or_say, "named", 3), "no worker has replaced it"


def test_a_barrier_is_broken_for_good_after_its_home_has_died():
    with Cluster(nodes=3) as cluster:
        first, second, _ = cluster.workers
        name = first.call(name_at, "barrier", 2, 2)
        waiting = first.start(meet_or_say, name, 2)
        second.call(home_of, "barrier", name, 2)
        wait_until(lambda: waits(first))
        kill(cluster.managers[2])
        lost = "its home, node 2, has died. Use another name"
        assert lost in waiting.result(SOON_S)
        for worker in (first, second):
            assert lost in worker.call(meet_or_say, name, 2)
            assert lost in worker.call(reset_or_say, name, 2)
        assert "was lost with node 2, which was its home" in first.call(open_anew, name, 2)


def reset_or_say(node, name, parties):
    try:
        return node.reset_barrier(name, parties)
    except dsm.BrokenBarrierError as error:
        return str(error)


def open_anew(node, name, parties):
    """Open the barrier like a worker that has not used it before."""
    node._objects.clear()
    return meet_or_say(node, name, parties)


POOL = """
    import multiprocessing, os, signal, sys
    import dsm

    def child(number, go):
        node = dsm.attach()
        node.barrier("pool", parties=3)
        go.send(number)
        if number:
            node.barrier("pool", parties=3)
        signal.pause()

    if __name__ == "__main__":
        node = dsm.attach()
        context = multiprocessing.get_context("fork")
        for turn in range(4):
            ends, children = [], []
            for number in range(3):
                here, there = context.Pipe()
                children.append(context.Process(target=child, args=(number, there)))
                children[-1].start()
                ends.append(here)
            for end in ends:
                assert end.poll(20), f"turn {turn}: the pool does not meet"
                end.recv()
            for each in children:
                each.kill()
            for each in children:
                each.join()
        print("met 4 times")
"""


def test_a_new_pool_can_use_the_barrier_of_one_that_was_killed(tmp_path, monkeypatch):
    monkeypatch.delenv("DSM_NODE", raising=False)
    path = tmp_path / "pool.py"
    path.write_text(textwrap.dedent(POOL))
    done = subprocess.run([sys.executable, path], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "met 4 times\n"), done.stderr


# ---- the barrier of all ranks ----------------------------------------------------------------------


@pytest.mark.parametrize(("nodes", "workers"), [(1, 3), (3, 1)])
@pytest.mark.parametrize("how", ["killed", "closed"])
def test_a_rank_that_ends_before_it_arrives_breaks_the_job_s_barrier(nodes, workers, how):
    with Cluster(nodes, workers) as cluster:
        *survivors, victim = cluster.workers
        survivors[0].call(home_of, "barrier", JOB_BARRIER, 3)
        waiting = survivors[0].start(meet_or_say)
        wait_until(lambda: waits(survivors[0]))
        if how == "killed":
            kill(victim)
        else:
            victim.call(close)
        ended = f"rank 2 on node {nodes - 1} has exited, died or closed its node"
        assert ended in waiting.result(SOON_S)
        for function in (meet_or_say, reset_and_meet):
            assert ended in survivors[1].call(function)
        assert ended in survivors[1].call(meet_or_say, "created only now"), "it needs all ranks, too"


@pytest.mark.parametrize("nodes", [1, 2])
def test_the_job_s_barrier_works_again_when_the_missing_rank_attaches(nodes):
    with Cluster(nodes, 2 // nodes) as cluster:
        first, second = cluster.workers
        assert sorted(cluster.all(meet)) == [0, 1]
        kill(second)
        wait_until(lambda: "has exited" in str(first.call(meet_or_say)))
        program = "import dsm; node = dsm.attach(); print('attached', flush=True); input(); node.barrier()"
        environment = {"DSM_NODE": cluster.managers[-1].socket, "DSM_RANK": "1", "DSM_SIZE": "2"}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(
            [sys.executable, "-c", program], env=os.environ | environment, **pipes
        ) as other:
            assert other.stdout.readline() == b"attached\n"
            waiting = first.start(meet)
            other.stdin.write(b"\n")
            other.stdin.close()
            assert waiting.result(SOON_S) in (0, 1)
            assert other.wait(SOON_S) == 0


def test_the_end_of_a_forked_child_does_not_end_its_parent_s_rank():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        assert second.call(fork_and_wait) == 0, "the parent still holds the rank"
        assert sorted(cluster.all(meet)) == [0, 1]
        second.start(fork_and_stay)
        (child,) = wait_value(lambda: children_of(second.pid))
        kill(second)
        wait_until(lambda: "rank 1 on node 1 has exited" in str(first.call(meet_or_say_soon)))
        os.kill(child, signal.SIGKILL)


def fork_and_wait(node):
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def fork_and_stay(node):
    if os.fork() == 0:
        prctl = ctypes.CDLL(None).prctl
        prctl(1, 0)  # PR_SET_PDEATHSIG: the child outlives its parent
    signal.pause()


def children_of(pid):
    with open(f"/proc/{pid}/task/{pid}/children") as file:
        return [int(word) for word in file.read().split()]


def meet_or_say_soon(node):
    try:
        return node.barrier(timeout=0.1)
    except dsm.WaitTimeoutError:
        node.reset_barrier()
    except dsm.BrokenBarrierError as error:
        return str(error)


ROUNDS = 40


def test_ranks_may_end_right_after_the_last_barrier():
    secret = secrets.token_hex(32)
    options = ["--listen", "127.0.0.1:0", "--ranks", "3"]
    managers = [ManagerProcess(secret, options, None)]
    try:
        managers.append(ManagerProcess(secret, [*options, "--join", managers[0].listen], None))
        sockets = [managers[0].socket, managers[1].socket, managers[1].socket]
        program = [sys.executable, "-c", textwrap.dedent(LAST_BARRIER), str(ROUNDS), *sockets]
        done = subprocess.run(program, capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stderr) == (0, "")
    finally:
        for manager in reversed(managers):
            manager.end()


#: In each round, new processes attach with the ranks 0 to 2.  They repeat the first barrier while ranks of
#: the last round are still ending.  Each ends right after the second barrier, which must not break for the
#: others.
LAST_BARRIER = """
    import os, sys
    import dsm
    from dsm import attach  # loaded once, not in each of the ranks

    def rank(number, address):
        os.environ.update(DSM_NODE=address, DSM_RANK=str(number), DSM_SIZE="3")
        node = attach()
        while True:
            try:
                node.barrier()
                break
            except dsm.BrokenBarrierError:
                continue
        node.barrier()

    for turn in range(int(sys.argv[1])):
        children = []
        for number, address in enumerate(sys.argv[2:]):
            pid = os.fork()
            if pid == 0:
                try:
                    rank(number, address)
                except BaseException as error:
                    os.write(2, f"round {turn}, rank {number}: {error!r}".encode())
                os._exit(0)
            children.append(pid)
        for pid in children:
            os.waitpid(pid, 0)
"""


def test_a_worker_stopped_while_its_manager_died_does_not_get_a_lock():
    """Its memory contains a grant from before the death, but another worker may own the lock by now."""
    with Cluster(nodes=2, workers=2) as cluster:
        first, _, waiter, beside = cluster.workers
        name, counter = (first.call(name_at, kind, 0) for kind in ("lock", "atomic"))
        waiter.call(acquire_and_release, name)
        beside.call(count, counter)
        first.call(acquire, name)
        acquiring = waiter.start(acquire, name)
        wait_until(lambda: waits(waiter))
        os.kill(waiter.pid, signal.SIGSTOP)
        first.call(release, name)
        beside.call(count, counter)  # answered by the same home, so after the grant
        kill(cluster.managers[1])
        os.kill(waiter.pid, signal.SIGCONT)
        with pytest.raises(dsm.NodeLostError):
            acquiring.result(SOON_S)


def lose_the_manager_after_its_answer(node, manager, call):
    array = node.array("a", ITEMS, "i8")
    apply = _native.region_apply

    def apply_late(*arguments):
        os.kill(manager, signal.SIGKILL)
        wait_until(lambda: _native.lib.dsm_region_closed_end(array.ctypes.data))
        apply(*arguments)

    with mock.patch.object(_native, "region_apply", apply_late), pytest.raises(dsm.DSMError) as raised:
        if call == "pin":
            node.pin(array).__enter__()
        else:
            node.prefetch(array)
    return raised.type


@pytest.mark.parametrize("call", ["prefetch", "pin"])
def test_a_manager_that_dies_before_its_pages_are_mapped_is_reported_as_lost(call):
    with Cluster(nodes=1) as cluster:
        raised = cluster.workers[0].call(lose_the_manager_after_its_answer, cluster.managers[0].pid, call)
    assert raised is dsm.NodeLostError
