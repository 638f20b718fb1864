"""Blocks that another process has freed: stale handles, double frees and unmapped memory."""

from __future__ import annotations

import pytest

from dsm.errors import UsageError
from dsm.system.processes import proc
from dsm.testing import Cluster
from helpers import heap_programs as programs
from helpers.waiting import wait_until

MIB = 1 << 20
POOLED = {"manager": "pooled"}

pytestmark = pytest.mark.usefixtures("slow_managers")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


@pytest.fixture
def workers(cluster):
    return cluster.workers


def test_using_a_freed_direct_block_raises(workers):
    (ref,) = workers[0].call(programs.allocate, "pages", [10_000], 1, {"manager": "direct"})
    assert workers[2].call(programs.use, ref) == 10_000
    workers[0].call(programs.free, [ref])
    assert workers[2].call(programs.use, ref) == "ClosedError"
    wait_until(lambda: not workers[2].call(_maps, "pages")[1], what="the block is forgotten")
    assert workers[2].call(programs.free_again, [ref])[0] == "ClosedError"


def _maps(node, name):
    """Return how many memory maps this process has, and how many blocks it can use."""
    return len(list(proc.mappings())), len(node.heap(name)._live)


def test_direct_blocks_that_others_free_leave_no_maps(workers):
    first, second, third = workers[0], workers[1], workers[2]
    options = {"manager": "direct"}
    (kept,) = first.call(programs.allocate, "passing on", [5000], 9, options)
    most = []
    for _ in range(8):
        refs = first.call(programs.allocate, "passing on", [5000] * 64, 1)
        assert second.call(programs.read, refs[::8]) == [b"\1" * 5000] * 8
        third.call(programs.free, refs)
        most.append([worker.call(_maps, "passing on") for worker in (first, second, third)])
    for counted in zip(*most, strict=True):
        assert max(live for _, live in counted) <= 1 + 2 * 64
        assert max(maps for maps, _ in counted) < 1600, "512 regions would need 2048 maps"
    assert first.call(programs.read, [kept]) == [b"\x09" * 5000]
    assert first.call(programs.figures, "passing on").in_use == 1
    first.call(programs.destroy, "passing on")


def _made(node, name):
    """Allocate direct blocks and keep them; return references to them."""
    heap = node.heap(name, manager="direct")
    node.kept = [heap.alloc(5000) for _ in range(20)]
    return [block.ref() for block in node.kept]


def _free_kept(node):
    """Free blocks that another process has freed; return the files that are still mapped for them."""
    addresses = {block.address for block in node.kept}
    for block in node.kept:
        with pytest.raises(UsageError, match="another process has already freed"):
            block.free()
    return [name for low, _, name in proc.mappings() if low in addresses and name]


def test_a_direct_block_that_is_freed_twice_leaves_no_maps(workers):
    first, second = workers[:2]
    second.call(programs.free, first.call(_made, "twice"))
    assert first.call(_free_kept) == []
    first.call(programs.destroy, "twice")


def test_freeing_a_large_block_that_another_process_freed_raises(workers):
    refs = workers[0].call(programs.allocate, "large", [MIB], None, POOLED)
    workers[0].call(programs.free, refs)
    kind, said = workers[2].call(programs.free_again, refs)
    assert kind == "UsageError" and "no block starts at" in said


def _allocate_at(node, name, size, address):
    """Return a reference to a new block at the address of a freed one."""
    heap = node.heap(name)
    blocks = []
    while not blocks or blocks[-1].address != address:
        assert len(blocks) < 10_000
        blocks.append(heap.alloc(size))
    for block in blocks[:-1]:
        block.free()
    return blocks[-1].ref()


def _kept(node, name, size):
    node.kept = node.heap(name).alloc(size)
    return node.kept.ref()


def _opened(node, ref):
    block = ref.block()
    return block.nbytes, block.usable_size, block.array().size, block is node.kept


@pytest.mark.parametrize(
    ("sizes", "same"), [((100, 112), True), ((100, 97), True), ((300_000, 16_384), False)]
)
def test_a_stale_handle_is_replaced_by_that_of_the_next_block(workers, sizes, same):
    name = f"wandering {sizes}"
    before, after = sizes
    first, second = workers[:2]
    held = first.call(programs.allocate, name, [100_000], None, {**POOLED, "min_system_alloc": "1M"})
    old = first.call(_kept, name, before)
    second.call(programs.free, [old])
    second.call(programs.trim, name)
    new = second.call(_allocate_at, name, after, old.address)
    nbytes, usable, items, reused = first.call(_opened, new)
    assert (nbytes, items) == (after, after) and after <= usable < after + 16
    assert reused == same
    first.call(programs.free, [new, *held])
    figures = first.call(programs.figures, name)
    assert (figures.in_use, figures.allocated) == (0, 0)
    first.call(programs.destroy, name)


def _free_the_old_one(node, name, old):
    heap = node.heap(name)
    block = heap.alloc(100)
    while block.address != old.address:
        block = heap.alloc(100)
    with pytest.raises(UsageError, match="double free"):
        node.kept.free()
    block.array()[:] = 5
    block.free()
    return block.freed


def test_a_stale_handle_does_not_free_the_next_block(workers):
    first, second = workers[:2]
    first.call(programs.allocate, "harmless", [], None, POOLED)
    old = first.call(_kept, "harmless", 100)
    second.call(programs.free, [old])
    second.call(programs.trim, "harmless")
    assert first.call(_free_the_old_one, "harmless", old)
    assert first.call(programs.check, "harmless") is None
    first.call(programs.destroy, "harmless")


def test_a_small_block_that_two_processes_free_is_counted(workers):
    refs = workers[0].call(programs.allocate, "counted", [100] * 40, None, POOLED)
    workers[2].call(programs.free, refs)
    workers[2].call(programs.figures, "counted")
    workers[3].call(programs.free, refs)
    figures = workers[0].call(programs.figures, "counted")
    assert (figures.refused_frees, figures.in_use) == (40, 0)
