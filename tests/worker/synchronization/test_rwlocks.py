"""Readers-writer locks in user programs."""

import pickle
import subprocess
import sys
import threading

import pytest

import dsm
from helpers.threads import DEADLINE_S, interrupt_next_call, interrupt_next_wait, run_in_threads


def test_writers_exclude_each_other_and_readers_see_whole_writes(node):
    pair = node.array(None, 2, "i8")
    rw = node.rwlock("pair")

    def write():
        for _ in range(30):
            with rw.write():
                pair[0] += 1
                pair[1] += 1

    def read():
        seen = set()
        for _ in range(30):
            with rw.read():
                seen.add(int(pair[0] - pair[1]))
        return seen

    assert run_in_threads(write, read, write, read) == [None, {0}, None, {0}]
    assert pair.tolist() == [60, 60]


def test_readers_share_the_lock_and_a_writer_excludes_all_others(node):
    rw, met = node.rwlock("together"), threading.Barrier(3)

    def read():
        with rw.read():
            met.wait(DEADLINE_S)  # all three hold the lock

    assert run_in_threads(*[read] * 3) == [None] * 3
    with rw.read():
        outcomes = run_in_threads(lambda: rw.acquire_write(timeout=0), lambda: rw.acquire_write(timeout=0.02))
        assert outcomes == [False, False]
    with rw.write():
        outcomes = run_in_threads(lambda: rw.acquire_read(timeout=0), lambda: rw.acquire_write(timeout=0))
        assert outcomes == [False, False]
    with rw.write():  # no cancelled call is left in the queue
        pass


def test_a_with_block_raises_after_its_timeout(node):
    rw = node.rwlock("busy")

    def enter(section):
        with section:
            raise AssertionError("the block was entered")

    with rw.write():
        outcomes = run_in_threads(lambda: enter(rw.read(0.01)), lambda: enter(rw.write(timeout=0.01)))
    assert [type(outcome) for outcome in outcomes] == [dsm.WaitTimeoutError] * 2
    assert "for reading: it was not free within 0.01 s" in str(outcomes[0])
    with pytest.raises(dsm.UsageError, match="timeout"):
        rw.read(timeout=-1)


def test_the_lock_is_not_reentrant_and_cannot_be_upgraded(node):
    rw = node.rwlock("once")
    with rw.read():
        with pytest.raises(dsm.UsageError, match=r"for reading\. Release it first"):
            rw.acquire_write()
        with pytest.raises(dsm.UsageError, match="for reading, and a dsm rwlock is not reentrant"):
            rw.acquire_read()
        with pytest.raises(dsm.UsageError, match="already consistent"):
            rw.consistent()
    with rw.write(), pytest.raises(dsm.UsageError, match="already holds it exclusively"):
        rw.acquire_read()
    with rw.write():
        pass


def test_only_the_thread_that_acquired_the_lock_can_release_it(node):
    rw = node.rwlock("owned")
    with pytest.raises(dsm.NotOwnerError, match="cannot release rwlock 'owned'"):
        rw.release()
    rw.acquire_read()
    (outcome,) = run_in_threads(rw.release)
    assert isinstance(outcome, dsm.NotOwnerError)
    node.rwlock("owned").release()  # another handle, the same thread
    with rw.write():
        pass


def orphaned(node, name, how="write"):
    """Return a rwlock whose holder was killed."""
    program = (
        f"import dsm, sys; dsm.attach().rwlock({name!r}).acquire_{how}(); print('held', flush=True); "
        "sys.stdin.read()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as owner:
        assert owner.stdout.readline() == b"held\n"
        owner.kill()
    return node.rwlock(name)


@pytest.mark.parametrize("how", ["read", "write"])
def test_after_a_dead_writer_the_next_thread_repairs_with_exclusive_access(node, how):
    rw, happened = orphaned(node, f"orphan {how}"), []
    while True:
        try:
            with getattr(rw, how)():
                happened.append("block")
            break
        except dsm.OwnerDiedError as error:
            assert "This thread now holds it exclusively" in str(error)
            assert run_in_threads(lambda: rw.acquire_read(timeout=0)) == [False]
            happened.append("repaired")
            rw.consistent()
    assert happened == ["repaired", "block"]
    assert run_in_threads(lambda: rw.acquire_read(timeout=5), rw.acquire_read) == [True, True]


def test_a_release_without_consistent_passes_the_error_on(node):
    rw = orphaned(node, "again")
    for acquire in (rw.acquire_read, rw.acquire_write):
        with pytest.raises(dsm.OwnerDiedError):
            acquire()
        with pytest.raises(dsm.UsageError, match=r"consistent\(\)"):
            rw.acquire_read()
        rw.release()
    with pytest.raises(dsm.OwnerDiedError):
        rw.acquire_write()
    rw.consistent()
    rw.release()
    with rw.read():
        pass


def test_the_death_of_a_reader_raises_no_error(node):
    with orphaned(node, "reader", "read").write(timeout=10):
        pass


@pytest.mark.parametrize("how", ["read", "write"])
def test_ctrl_c_cancels_the_request(node, how):
    rw, held, go = node.rwlock(f"interrupted {how}"), threading.Event(), threading.Event()

    def hold():
        with rw.write():
            held.set()
            go.wait(DEADLINE_S)

    holder = threading.Thread(target=hold)
    holder.start()
    held.wait(DEADLINE_S)
    interrupter = interrupt_next_wait()
    with pytest.raises(KeyboardInterrupt):
        getattr(rw, f"acquire_{how}")()
    interrupter.join()
    go.set()
    holder.join()
    assert run_in_threads(lambda: rw.acquire_write(timeout=5)) == [True]


@pytest.mark.parametrize("how", ["read", "write"])
def test_an_interruption_after_the_grant_releases_the_lock(node, monkeypatch, how):
    rw = node.rwlock(f"behind {how}")

    interrupt_next_call(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        getattr(rw, f"acquire_{how}")()
    assert run_in_threads(lambda: rw.acquire_write(timeout=5)) == [True]


def test_an_exception_in_a_with_block_is_not_replaced(node):
    rw = node.rwlock("error")
    with pytest.raises(ZeroDivisionError), rw.write():
        rw.release()
        raise ZeroDivisionError
    with pytest.raises(dsm.NotOwnerError), rw.write():
        rw.release()


def test_a_pickled_handle_opens_the_same_lock(node):
    with pickle.loads(pickle.dumps(node.rwlock("sent"))).read():
        assert run_in_threads(lambda: node.rwlock("sent").acquire_write(timeout=0)) == [False]
    assert repr(node.rwlock("sent")) == "<dsm.RWLock 'sent'>"
