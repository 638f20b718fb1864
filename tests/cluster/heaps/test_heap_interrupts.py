"""Signal handlers that interrupt heap calls at every step, and either raise an error or use the heap.

CPython runs handlers at the start of functions, after calls, and when a loop repeats.  The test simulates the
first two with a profile function in all of dsm, and the last with a trace function at each line of the heap's
modules.  It repeats each call and interrupts it one step later each time, until no step is left.  A handler
that uses the heap is slow, so it interrupts only every seventh step unless DSM_TEST_MATRIX is set.

In all cases, no two live blocks have the same address, no block changes its contents, every block can be
freed, and an interrupted call loses at most the blocks that it was allocating or freeing.
"""

from __future__ import annotations

import time

import pytest

from dsm.errors import UsageError
from dsm.services.worker.heaps import block, direct_blocks, heap
from dsm.services.worker.heaps import debug as heap_debug
from dsm.services.worker.heaps import memory as heap_memory
from dsm.testing import Cluster
from helpers import heap_programs as programs
from helpers.matrix import EVERYTHING
from helpers.threads import InterruptAtStep

#: Modules in which the handler interrupts every line, not only every call.
MODULES = (block, direct_blocks, heap_debug, heap, heap_memory)
LINES = {module.__name__ for module in MODULES} | {"dsm._native.caches"}
#: Blocks that one interrupted call may lose: `realloc` handles two.
MAY_LOSE = 2
#: Sizes of a block that goes through the worker's cache, in small batches, and of one from the pool.
SMALL, LARGE = 70_000, 300_000

pytestmark = pytest.mark.usefixtures("slow_managers")


class _Interrupt(Exception):
    """The exception of the handler."""


class _Program:
    """The blocks that a program has, and the value that it wrote to each."""

    def __init__(self, node, name, refs):
        self.heap = node.heap(name)
        self.held = {}
        #: Blocks of another node, to be freed here.
        self.far = [ref.block() for ref in refs]
        self.lost = self.tags = 0

    def keep(self, made):
        """Write a value to a new block, after checking that no other block has its address."""
        assert all(other.address != made.address for other in self.held), "two live blocks have one address"
        self.tags += 1
        array = made.array(dtype="u8")
        array[0] = array[-1] = self.held[made] = self.tags
        return made

    def look(self, held):
        array = held.array(dtype="u8")
        assert array[0] == array[-1] == self.held[held], "the contents have changed"

    def alloc(self, size=SMALL, **more):
        return self.keep(self.heap.alloc(size, zero=False, **more))

    def free(self, held):
        self.look(held)
        del self.held[held]
        self.heap.free(held)

    # -- calls: each method returns the function that the handler interrupts --------------------------------

    def allocate(self):
        """From the pool, from the cache, from the pool."""
        self.heap.trim()
        return lambda: [self.alloc() for _ in range(3)]

    def give_back(self):
        """Into a cache that is full."""
        blocks = [self.alloc() for _ in range(9)]
        for each in blocks[3:]:
            self.free(each)
        return lambda: [self.free(each) for each in blocks[:3]]

    def large(self):
        return lambda: self.free(self.alloc(LARGE))

    def far_home(self):
        """Of another node, one at a time, and the last together with others."""
        blocks = [self.keep(self.far.pop()) for _ in range(3)]
        return lambda: [self.free(each) for each in blocks]

    def resize(self):
        """Where it is, and to another place."""
        held = self.alloc()
        return lambda: self.free(self.resized(self.resized(held, SMALL + 100), 2 * SMALL))

    def resized(self, held, size):
        self.look(held)
        tag = self.held.pop(held)
        moved = self.heap.realloc(held, size)
        array = moved.array(dtype="u8")
        assert array[0] == tag
        return self.keep(moved)

    def direct(self):
        return lambda: self.free(self.alloc(manager="direct"))

    def arrays(self):
        def go():
            array = self.heap.array(SMALL // 8)
            assert not array.any()
            self.heap.free(array)

        return go

    # -- the handler -------------------------------------------------------------------------------------

    def use(self):
        """Allocate and free enough blocks that the cache receives and returns batches."""
        blocks = [self.alloc() for _ in range(7)]
        for each in blocks:
            self.free(each)
        if self.far:
            self.heap.free(self.far.pop())

    # -- afterwards --------------------------------------------------------------------------------------

    def settle(self, broken):
        """Check every block, and return how many more are lost."""
        for each in list(self.held):
            if each.freed:
                assert broken, "the program has not freed this block"
                del self.held[each]
            else:
                self.look(each)
        self.heap.statistics()  # returns after the clean-up of an interrupted call has started
        more, end = -1, time.monotonic() + 10
        while not 0 <= more <= MAY_LOSE * broken:  # the region of a direct block is destroyed later
            more = self.heap.statistics().in_use - len(self.held) - len(self.far) - self.lost
            assert time.monotonic() < end, f"{more} blocks are lost"
        self.lost += more
        return more


def _at_every_step(node, name, refs, call, action):
    """Interrupt a call at each of its steps; return the number of steps and of lost blocks."""
    program = _Program(node, name, refs)

    def handler():
        if action == "use":
            program.use()
        else:
            raise _Interrupt

    at = 0
    while True:
        go = getattr(program, call)()
        at += 1 if EVERYTHING or action == "raise" else 7
        come = InterruptAtStep(at, handler, LINES)
        broken = False
        try:
            with come:
                go()
        except _Interrupt:
            broken = True
        program.settle(broken)
        for each in list(program.held):
            try:
                program.free(each)
            except UsageError:
                assert action == "raise", "the program has not freed this block"
        if come.left > 0:
            break
    program.use()
    program.heap.check()
    return at, program.lost


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2) as cluster:
        yield cluster


@pytest.mark.parametrize("action", ["raise", "use"])
@pytest.mark.parametrize("call", ["allocate", "give_back", "large", "far_home", "resize", "direct", "arrays"])
def test_a_handler_may_interrupt_every_step_of_a_call(cluster, call, action):
    name = f"{call} {action}"
    near, far = cluster.workers
    near.call(programs.heap, name, {"manager": "pooled", "min_system_alloc": "4M"})
    refs = far.call(_allocate, name, 1500) if call == "far_home" or action == "use" else []
    steps, lost = near.call(_at_every_step, name, refs, call, action)
    figures = far.call(programs.figures, name)
    assert steps > 20 and figures.refused_frees == 0
    assert lost < steps if action == "raise" else lost == 0
    assert far.call(programs.check, name) is None
    near.call(programs.destroy, name)


@pytest.mark.parametrize("call", ["large", "arrays"])
def test_a_handler_may_interrupt_every_step_in_debug_mode(cluster, call):
    near, far = cluster.workers
    near.call(programs.heap, call, {"manager": "pooled", "debug": True})
    steps, lost = near.call(_at_every_step, call, [], call, "raise")
    assert lost < steps > 20
    assert far.call(programs.check, call) is None
    near.call(programs.destroy, call)


def _allocate(node, name, count):
    return [node.heap(name).alloc(64).ref() for _ in range(count)]
