"""Opening blocks by address, and what a worker keeps of memory that others have freed."""

import pickle
import weakref
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import heaps
from helpers.waiting import wait_until


def allocate(node, name, sizes, options=()):
    heap = node.heap(name, **dict(options))
    blocks = [heap.alloc(size) for size in sizes]
    for block in blocks:
        block.array(1, "i8")[0] = block.nbytes
    return [(block.address, block.nbytes) for block in blocks]


def free(node, name, rows):
    heap = node.heap(name)
    for row in rows:
        heap.block(*row).free()
    heap.check()
    return heap.statistics().in_use


def count_requests(node, rows):
    heap, session = node.heap("ragged"), node._attachment.session
    first = heap.block(*rows[0])  # maps the extent
    with mock.patch.object(session, "_send", wraps=session._send) as send:
        for address, nbytes in rows * 2:
            assert heap.block(address, nbytes).array(1, "i8")[0] == nbytes
    assert heap.block(*rows[0]) is first
    assert first.usable_size == 16
    return send.call_count


def test_opening_a_block_in_a_known_extent_needs_no_message(four):
    rows = four.workers[0].call(allocate, "ragged", [*range(8, 800, 8), 1 << 20])
    assert four.all(count_requests, rows) == [0] * 4
    assert four.workers[2].call(free, "ragged", rows) == 0


def open_wrong_blocks(node, address):
    heap = node.heap("wrong")
    for row in ((address + 1, 8), (address, 1 << 30), (16, 8), (node.array("plain", 8).ctypes.data, 8)):
        with pytest.raises(dsm.UsageError, match="no block"):
            heap.block(*row)
    for use in (dsm.Block.ref, heap.usable_size, lambda block: heap.realloc(block, 500), dsm.Block.free):
        for row in ((address + 16, 8), (address, 100)):
            with pytest.raises(dsm.UsageError, match="no block"):
                use(heap.block(*row))
    return heap.statistics().in_use


def test_a_wrong_address_or_size_cannot_damage_the_heap(four):
    [(address, _)] = four.workers[0].call(allocate, "wrong", [64])
    assert four.all(open_wrong_blocks, address) == [1] * 4


def open_too_much(node):
    heap = node.heap("too much")
    block = heap.alloc(1 << 19)
    with node.lease(64, 60, heap=heap) as lease:
        for row in ((block.address, 1 << 20), (lease.array().ctypes.data, 8)):
            with pytest.raises(dsm.UsageError, match="no block"):
                heap.block(*row)
    return block.nbytes


def test_opening_neither_grows_a_known_block_nor_accepts_a_lease(four):
    assert four.workers[0].call(open_too_much) == 1 << 19


def open_block(node, name, address, nbytes):
    node.heap(name).block(address, nbytes)


def test_debug_mode_checks_every_call(four):
    [(address, _)] = four.workers[0].call(allocate, "checked", [64], {"debug": True})
    with pytest.raises(dsm.UsageError, match="no block"):
        four.workers[2].call(open_block, "checked", address, 65)


def keep_view(node, name, row):
    heap = node.heap(name)
    block = heap.block(*row)
    node.view, node.watched = np.asarray(block), weakref.ref(block._region()[0])


def drop_view(node):
    wait_until(lambda: node.watched().closed)
    with pytest.raises(dsm.ClosedError):
        node.view.sum()
        node.check()
    del node.view
    wait_until(lambda: node.watched() is None, what="the extent is forgotten")


def call_heap(node, name, method):
    getattr(node.heap(name), method)()


@pytest.mark.parametrize("method", ["trim", "destroy"])
def test_only_views_keep_an_extent_that_another_worker_has_destroyed(four, method):
    rows = four.workers[0].call(allocate, method, [1 << 20])
    four.all(keep_view, method, *rows)
    four.workers[3].call(free, method, rows)
    four.workers[3].call(call_heap, method, method)
    four.all(drop_view)


def destroy_elsewhere(heap):
    """Destroy a heap as another worker would, without telling the `Heap` object."""
    heap._memory.context.attachment.session.call(heaps.DestroyHeap(heap._memory.number), control.Done)


def allocate_during_destruction(node, name, nbytes):
    heap, open_region = node.heap(name), node._regions.open

    def open_too_late(number):
        patch.stop()
        destroy_elsewhere(heap)
        return open_region(number)

    patch = mock.patch.object(node._regions, "open", open_too_late)
    patch.start()
    for _ in range(2):
        with pytest.raises(dsm.ClosedError, match="it was destroyed"):
            heap.alloc(nbytes)


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("nbytes", [100, 1 << 20])
def test_no_block_comes_from_an_extent_that_was_destroyed_before_it_was_mapped(four, nbytes, rank):
    four.workers[rank].call(allocate_during_destruction, f"unmapped {nbytes} {rank}", nbytes)


def allocate_after_a_trim(node):
    heap = node.heap("trimmed")
    with mock.patch.object(heap._memory, "_map_extents"):  # as if Ctrl-C had interrupted it
        heap.alloc(1 << 20).free()
    heap.trim()
    assert not heap.array(100).any()


def test_a_heap_outlives_an_extent_that_was_trimmed_before_it_was_mapped(four):
    four.workers[2].call(allocate_after_a_trim)


def open_during_destruction(node):
    heap, session = node.heap("reopened"), node._attachment.session

    def answer_too_late(*request):
        patch.stop()
        answer = session.call(*request)
        heap.destroy()
        return answer

    patch = mock.patch.object(session, "call", answer_too_late)
    patch.start()
    assert node.heap("reopened").closed
    assert not node.heap("reopened").array(100).any()


def test_opening_a_heap_may_overlap_with_its_destruction(four):
    four.workers[2].call(open_during_destruction)


def open_block_after_destruction(node, address):
    heap = node.heap("gone")
    pickled = pickle.dumps(heap)
    destroy_elsewhere(heap)
    with pytest.raises(dsm.ClosedError, match="it was destroyed"):
        heap.block(address, 64)
    with pytest.raises(dsm.ClosedError):
        pickle.loads(pickled)


def test_addresses_and_references_of_a_destroyed_heap_are_closed(four):
    [(address, _)] = four.workers[0].call(allocate, "gone", [64])
    four.workers[2].call(open_block_after_destruction, address)


def use_direct_block_during_destruction(node, method):
    heap, regions = node.heap(f"direct {method}", manager="direct"), node._regions
    request = getattr(regions, method)

    def too_late(*arguments, **options):
        destroy_elsewhere(heap)
        return request(*arguments, **options)

    with mock.patch.object(regions, method, too_late), pytest.raises(dsm.ClosedError, match="is closed"):
        heap.free(heap.array(100))


@pytest.mark.parametrize("method", ["create", "destroy"])
def test_a_direct_block_reports_the_destruction_of_its_heap(four, method):
    four.workers[2].call(use_direct_block_during_destruction, method)
