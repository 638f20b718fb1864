"""Semaphores in user programs."""

import pickle
import subprocess
import sys
import threading

import pytest

import dsm
from dsm.worker.runtime import calls
from helpers.threads import interrupt_next_call, interrupt_next_wait, run_in_threads


def test_at_most_as_many_threads_enter_as_there_are_units(node):
    semaphore, lock, inside, most = node.semaphore("three", 3), threading.Lock(), [0], [0]

    def work():
        for _ in range(10):
            with semaphore:
                with lock:
                    inside[0] += 1
                    most[0] = max(most[0], inside[0])
                with lock:
                    inside[0] -= 1

    assert run_in_threads(*[work] * 6) == [None] * 6
    assert 1 <= most[0] <= 3
    assert semaphore.acquire(3, timeout=0)


def test_several_units_can_be_acquired_and_released_together(node):
    semaphore = node.semaphore("many", 2)
    assert semaphore.acquire(2)
    assert semaphore.acquire(timeout=0) is False
    outcomes = run_in_threads(lambda: semaphore.acquire(3, timeout=10), lambda: semaphore.release(n=3))
    assert outcomes == [True, None]


def test_any_thread_can_release_an_unbounded_semaphore(node):
    semaphore = node.semaphore("signals", 0)
    outcomes = run_in_threads(lambda: semaphore.acquire(timeout=10), semaphore.release)
    assert outcomes == [True, None]
    with pytest.raises(dsm.UsageError, match=r"more than 2\*\*63 - 1 units"):
        for _ in range(3):
            semaphore.release(2**62)


def test_a_bounded_semaphore_never_has_more_than_its_initial_units(node):
    semaphore = node.semaphore("bounded", 2, bounded=True)
    with pytest.raises(dsm.NotOwnerError, match="holds only 0 of its 2 units"):
        semaphore.release()
    with semaphore:
        assert run_in_threads(semaphore.release) == [None], "any thread of this process can release"
        semaphore.acquire()
    with pytest.raises(dsm.UsageError, match=r"it has only 2\. Ask for fewer"):
        semaphore.acquire(3)


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), 9)", "node.close()", "sys.exit()"])
@pytest.mark.parametrize("bounded", [True, False])
def test_units_of_a_departed_process_become_free_only_if_bounded(node, run_worker, end, bounded):
    name = f"{end} {bounded}"
    semaphore = node.semaphore(name, 2, bounded=bounded)
    run_worker(
        f"import dsm, os, sys; node = dsm.attach(); node.semaphore({name!r}, 2, {bounded}).acquire(2); {end}"
    )
    if bounded:
        assert semaphore.acquire(2, timeout=10)
    else:
        node.arrays()  # the manager reads its sockets in order: after this reply it knows of the end
        assert not semaphore.acquire(timeout=0)


@pytest.mark.parametrize("value", [-1, 1.5, True, "3", 2**63])
def test_an_invalid_initial_value_is_refused(node, value):
    with pytest.raises(dsm.UsageError, match="value is"):
        node.semaphore("wrong", value)
    with pytest.raises(dsm.UsageError, match="from 1 to"):
        node.semaphore("wrong", 0, bounded=True)


@pytest.mark.parametrize("n", [0, -1, 1.5, True])
def test_an_invalid_number_of_units_is_refused(node, n):
    semaphore = node.semaphore("n", 1)
    for use in (semaphore.acquire, semaphore.release):
        with pytest.raises(dsm.UsageError, match="n is"):
            use(n)


def test_a_with_block_raises_after_its_timeout(node):
    with (
        pytest.raises(dsm.WaitTimeoutError, match=r"no unit was free within 0\.01 s"),
        node.semaphore("none", 0, timeout=0.01),
    ):
        raise AssertionError("the block was entered")


def test_ctrl_c_cancels_the_request(node):
    semaphore = node.semaphore("interrupted", 0)
    interrupter = interrupt_next_wait()
    with pytest.raises(KeyboardInterrupt):
        semaphore.acquire()
    interrupter.join()
    semaphore.release()
    assert semaphore.acquire(timeout=5)


@pytest.mark.parametrize("where", ["wait", "discard"])
def test_an_interruption_after_the_grant_releases_the_units(node, monkeypatch, where):
    semaphore, wait = node.semaphore(f"behind {where}", 2), calls._Call.wait

    def interrupted(call, deadline):
        wait(call, deadline)
        monkeypatch.undo()
        raise KeyboardInterrupt

    if where == "wait":
        monkeypatch.setattr(calls._Call, "wait", interrupted)
        monkeypatch.setattr(calls, "may_acquire", lambda: False)  # so that Python makes the call
    else:
        interrupt_next_call(monkeypatch)
    with pytest.raises(KeyboardInterrupt):
        semaphore.acquire(2)
    assert semaphore.acquire(2, timeout=5)
    assert not semaphore.acquire(timeout=0), "the units were released once"


def test_a_pickled_handle_opens_the_same_semaphore(node):
    semaphore = pickle.loads(pickle.dumps(node.semaphore("sent", 1, bounded=True)))
    assert semaphore.bounded
    with semaphore:
        assert node.semaphore("sent", 1, bounded=True).acquire(timeout=0) is False
    assert repr(semaphore) == "<dsm.Semaphore 'sent', bounded>"


def test_several_processes_share_the_units(node, tmp_path):
    """Each process has a file while it holds a unit, so a third holder would be noticed."""
    program = f"""
import os, dsm
node = dsm.attach()
for _ in range(10):
    with node.semaphore("shared", 2, bounded=True):
        path = os.path.join({str(tmp_path)!r}, str(os.getpid()))
        open(path, "w").close()
        assert len(os.listdir({str(tmp_path)!r})) <= 2
        os.unlink(path)
"""
    workers = [subprocess.Popen([sys.executable, "-c", program]) for _ in range(3)]
    assert [worker.wait(30) for worker in workers] == [0, 0, 0]
