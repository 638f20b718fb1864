"""Ctrl-C at each step of opening an object and waiting for it leaves the object usable."""

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm
from helpers.threads import DEADLINE_S, InterruptAtStep, run_in_threads

BRIEF_S = 0.001


def ctrl_c():
    raise KeyboardInterrupt


def use_barrier(node, name, interrupted):
    with interrupted:
        node.barrier(name, parties=2, timeout=BRIEF_S)
    node.reset_barrier(name, parties=2)
    assert set(run_in_threads(*[lambda: node.barrier(name, parties=2)] * 2)) == {0, 1}


def use_semaphore(node, name, interrupted):
    with interrupted:
        node.semaphore(name, 0).acquire(timeout=BRIEF_S)
    semaphore = node.semaphore(name, 0)
    semaphore.release()
    assert semaphore.acquire(timeout=DEADLINE_S)


def use_event(node, name, interrupted):
    with interrupted:
        node.event(name).wait(BRIEF_S)
    node.event(name).set()
    assert node.event(name).wait(DEADLINE_S)


def use_rwlock(node, name, interrupted):
    with held_by_a_reader(node.rwlock(name)), interrupted:
        node.rwlock(name).acquire_write(timeout=BRIEF_S)
    assert node.rwlock(name).acquire_write(timeout=DEADLINE_S)
    node.rwlock(name).release()


@contextlib.contextmanager
def held_by_a_reader(rwlock):
    with ThreadPoolExecutor(1) as holder:
        holder.submit(rwlock.acquire_read).result()
        yield
        holder.submit(rwlock.release).result()


@contextlib.contextmanager
def interrupted_by(interrupt):
    with contextlib.suppress(KeyboardInterrupt, dsm.WaitTimeoutError), interrupt:
        yield


@pytest.mark.parametrize("use", [use_barrier, use_semaphore, use_event, use_rwlock])
def test_an_object_works_after_ctrl_c_at_any_step(node, use):
    for at in itertools.count(1):
        interrupt = InterruptAtStep(at, ctrl_c, ())
        use(node, f"step {at}", interrupted_by(interrupt))
        if interrupt.left > 0:
            break
    assert at > 20
