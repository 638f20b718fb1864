"""Signal handlers use the heap that they interrupt, or end the interrupted call."""

from __future__ import annotations

import contextlib
import random
import signal
import time

import pytest

from dsm.errors import UsageError
from dsm.testing import Cluster
from helpers import heap_programs as programs

POOLED = {"manager": "pooled"}

pytestmark = pytest.mark.usefixtures("slow_managers")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


@pytest.fixture
def workers(cluster):
    return cluster.workers


class _Interrupted:
    """A block cache that calls `handler` after `left` uses, as a signal might."""

    def __init__(self, cache):
        self.cache = cache
        self.left = 0
        self.handler = None

    def interrupt(self):
        self.left -= 1
        if self.left == 0:
            self.handler()

    def __getattr__(self, name):
        found = getattr(self.cache, name)
        if not callable(found):
            self.interrupt()
            return found

        def call(*arguments):
            answer = found(*arguments)
            self.interrupt()
            return answer

        return call


def _free_in_handlers(node, refs):
    """Free blocks in pairs, the second while the first is being returned to its node."""
    blocks = [ref.block() for ref in refs]
    memory = blocks[0]._heap._memory
    memory.cache = cache = _Interrupted(memory.cache)
    at = 0
    while cache.left <= 0:
        first, second = blocks.pop(), blocks.pop()
        at += 1
        cache.left, cache.handler = at, second.free
        first.free()
    cache.left = 0
    second.free()
    for block in blocks:
        block.free()


def test_a_signal_handler_may_free_while_a_block_returns_to_its_node(workers):
    workers[2].call(programs.heap, "handlers", POOLED)
    refs = workers[0].call(programs.allocate, "handlers", [100] * 100, None, POOLED)
    workers[2].call(_free_in_handlers, refs)
    figures = workers[0].call(programs.figures, "handlers")
    assert (figures.in_use, figures.refused_frees, figures.frees) == (0, 0, 100)
    assert workers[0].call(programs.check, "handlers") is None
    workers[0].call(programs.destroy, "handlers")


class _Interrupt(Exception):
    """The exception of a signal handler."""


def _interrupted(node, name, seconds):
    """Allocate and free while a signal handler raises errors; return how many."""
    heap = node.heap(name, manager="pooled", min_system_alloc="1M")
    rng = random.Random(1)
    raised, held = [], []
    #: Emptied by the handler, which so raises once in a turn: never where that is being handled.
    armed = []
    end = time.monotonic() + seconds

    def handler(number, frame):
        if armed:
            armed.clear()
            raised.append(number)
            raise _Interrupt

    def churn():  # a function, because an exception at the end of a loop can bypass `with` on Python 3.14
        while time.monotonic() < end:
            armed[:] = (True,)
            held.append(heap.alloc(rng.choice((10, 100, 3000, 70_000, 300_000)), zero=False))
            while len(held) > 40:
                block = held.pop(rng.randrange(len(held)))
                if not block.freed:
                    block.free()
        armed.clear()

    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
    while time.monotonic() < end:
        with contextlib.suppress(_Interrupt):
            churn()
    signal.setitimer(signal.ITIMER_REAL, 0)
    for block in held:
        if not block.freed:
            with contextlib.suppress(UsageError):  # the interrupted free may have succeeded
                block.free()
    return len(raised)


def test_signals_at_any_instruction_keep_the_heap_consistent(workers):
    interrupted = workers[0].call(_interrupted, "signals", 2.0)
    assert interrupted > 5
    assert workers[0].call(programs.check, "signals") is None
    figures = workers[0].call(programs.figures, "signals")
    # Each interruption may lose at most the block of the interrupted call.
    assert figures.in_use <= interrupted and figures.refused_frees == 0
    assert workers[1].call(programs.steady, "signals", 1000, 100) == 0
    workers[0].call(programs.destroy, "signals")
