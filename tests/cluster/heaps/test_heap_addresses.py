"""Opening blocks by address, and what a worker keeps of memory that others have freed."""

import weakref
from unittest import mock

import numpy as np
import pytest

import dsm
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
