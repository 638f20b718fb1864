"""The parts of the race check: the history of writes, the checker, the recorder and the names of elements."""

import ctypes

import numpy as np
import pytest

from dsm._native import ffi, lib
from dsm.base.dtypes import encode_dtype
from dsm.base.types import ArrayLayout, RegionInfo, RegionOptions
from dsm.errors import WireError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Released
from dsm.protocol.races.checker import Checker, Conflict
from dsm.protocol.races.findings import describe
from dsm.protocol.races.history import NodeChanges, WriteHistory
from dsm.protocol.races.recorder import BATCH_BLOCKS, CHANGE, ChangeRecorder
from dsm.protocol.wire.races import Author, ChangeBatch


def region(nbytes=4096, members=(0,), **options):
    return RegionInfo(1, RegionOptions(nbytes, "a", 4096, "release", **options), 0x10000, members)


def change(is_changed, places=0, block=0):
    return np.array(
        [(block, places, np.packbits(is_changed, bitorder="little").view("u8"))], CHANGE
    ).tobytes()


def offsets(changes):
    return np.flatnonzero(np.unpackbits(changes["mask"].copy().view("u1"), bitorder="little")).tolist()


@pytest.mark.parametrize("node_count", [2, 3, 7])
@pytest.mark.parametrize(("bytes_per_write", "writes"), [(1, 10_000), (50, 1000), (3000, 200)])
def test_the_history_knows_the_last_write_to_each_byte(bytes_per_write, writes, node_count):
    random, history = np.random.default_rng(0), WriteHistory(region())
    (nodes, intervals), times = np.zeros((2, 4096), int), np.zeros((node_count, node_count), int)
    for interval in range(1, writes):
        node, is_changed = interval % node_count, np.zeros(4096, bool)
        time, lag = times[node], random.integers(1, 1 + 10 ** random.integers(1, 4), node_count)
        np.maximum(time, interval - lag, out=time, where=random.random(node_count) < 0.3)
        time[node], is_changed[random.integers(0, 4096, bytes_per_write)] = interval - 1, True
        racing = np.flatnonzero(is_changed & (nodes != node) & (intervals > time[nodes])).tolist()
        found = history.add([NodeChanges(node, tuple(time.tolist()), False, change(is_changed, interval))])
        assert offsets(found) == racing
        if racing:
            earlier = intervals[racing[0]], nodes[racing[0]], False
            assert found[["earlier", "first", "last"]].item() == (earlier, racing[0], racing[-1])
        nodes[is_changed], intervals[is_changed] = node, interval


def test_batches_give_the_same_conflicts_together_as_one_by_one():
    random, info, batches = np.random.default_rng(0), region(300 * 4096), []
    for number in range(60):
        blocks = np.sort(random.choice(300, random.integers(1, 100), replace=False))
        changes = b"".join(change(random.random(4096) < 0.01, number, block) for block in blocks)
        batches.append(NodeChanges(number % 3, (number // 4,) * 3, False, changes))
    history = WriteHistory(info)
    expected = sorted(each.tobytes() for batch in batches for each in history.add([batch]))
    assert sorted(each.tobytes() for each in WriteHistory(info).add(batches)) == expected != []


def test_an_addition_does_not_lend_its_callers_time_to_later_stores():
    first, second = np.arange(4096) == 1, np.arange(4096) == 2
    batches = [(0, (), False, change(first)), (1, (1,), True, change(second)), (1, (), False, change(first))]
    assert offsets(WriteHistory(region()).add([NodeChanges(*each) for each in batches])) == [1]


def test_the_history_does_not_grow_with_the_number_of_writes():
    random, history, sizes = np.random.default_rng(0), WriteHistory(region()), set()
    for interval in range(5000):
        history.add([NodeChanges(0, (interval,), False, change(random.random(4096) < 0.5))])
        sizes.add(ctypes.CDLL(None).malloc_usable_size(ctypes.c_void_p(history._blocks[0])))
    assert max(sizes) < 5 * 1024


def test_a_diff_reveals_exactly_the_unflushed_writes_that_it_overwrites():
    random, twin = np.random.default_rng(0), np.zeros(4096, "u1")
    theirs, frame = (random.integers(0, 256, (2, 4096)) * (random.random((2, 4096)) < 0.5)).astype("u1")
    ours, found = frame.copy(), np.frombuffer(change(theirs > 0), CHANGE).copy()
    assert lib.dsm_replace_block(
        *(ffi.from_buffer("uint64_t[]", it) for it in (frame, twin, theirs, found["mask"][0]))
    )
    assert offsets(found) == np.flatnonzero((ours > 0) & (theirs > 0)).tolist()
    assert (frame == np.where(theirs, theirs, ours)).all()
    assert (twin == theirs).all()


ALL = np.ones(4096, bool)


@pytest.mark.parametrize(
    "changes", [b"", bytes(519), change(ALL, block=1)], ids=["empty", "truncated", "block"]
)
def test_malformed_changes_are_refused(changes):
    with pytest.raises(WireError, match="malformed changes"):
        Checker(WriteHistory, ()).receive(region(), 1, ChangeBatch(1, (), False, {0: ()}, changes))


@pytest.mark.parametrize(("blocks", "batches"), [(1, 256), (BATCH_BLOCKS, 16)])
def test_the_backlog_is_bounded(blocks, batches):
    checker, info = Checker(WriteHistory, ()), region(blocks * 4096)
    batch = ChangeBatch(1, (), False, {}, b"".join(change(ALL, block=block) for block in range(blocks)))
    for _ in range(2):
        for _ in range(batches):
            assert not checker.is_due
            checker.receive(info, 0, batch)
        assert checker.is_due
        assert checker.check(1) == []


def test_nodes_that_synchronize_check_their_backlogs_in_the_same_steps():
    def due_steps(node, batches):
        checker = Checker(WriteHistory, ())
        for step in range(200):
            for _ in range(batches):
                checker.receive(region(), node, ChangeBatch(1, (step, step // 2), False, {}, change(ALL)))
            if checker.is_due:
                checker.check(1)
                yield step

    assert list(due_steps(0, batches=1)) == list(due_steps(1, batches=3)) == [64, 128, 192]


def test_a_later_death_does_not_hide_a_race_in_the_backlog():
    dead = set()
    checker = Checker(WriteHistory, dead)
    for node in (1, 2):
        checker.receive(region(), node, ChangeBatch(1, (), False, {0: ()}, change(ALL)))
    dead.add(1)
    assert checker.check(1) == [Conflict(0, 4095, (Author(1), Author(2)))]


def test_a_large_release_has_few_batches_in_flight_and_waits_for_all():
    engine, sent, info = Engine(0), [], region(20 * BATCH_BLOCKS * 4096, members=(1,))
    recorder = ChangeRecorder(engine, lambda node, batch: sent.append(batch), [()])
    changes = np.zeros(info.pages, CHANGE)
    changes["block"] = range(info.pages)
    recorder.record(info, memoryview(changes.tobytes()))
    engine.fence.release(7, 0)
    for acknowledged in range(20):
        assert (len(sent), engine.take()) == (min(20, acknowledged + 8), [])
        recorder.acknowledged(1)
    assert engine.take() == [Released(7, (1,))]
    with pytest.raises(WireError):
        recorder.acknowledged(1)


@pytest.mark.parametrize(
    ("shape", "dtype", "layout", "nbytes", "offset", "name"),
    [
        ((3, 5), "f4", {}, 60, 29, "element [1, 2]"),
        ((3, 5), "f4", {"order": "F"}, 60, 33, "element [2, 2]"),
        ((3, 5), "f4", {}, 60, 60, "byte 60"),
        ((3, 5), "f4", {"align": "rows"}, 3 * 4096, 8192 + 19, "element [2, 4]"),
        ((3, 5), "f4", {"align": "rows"}, 3 * 4096, 20, "byte 20"),
        ((3,), "i2", {"align": "rows"}, 3 * 4096, 4097, "element [1]"),
        ((), "f8", {}, 8, 7, "element [()]"),
        ((4,), [("x", "u1"), ("y", [("z", "f8")])], {}, 36, 20, "element [2]['y']['z']"),
    ],
)
def test_a_byte_is_named_by_its_element(shape, dtype, layout, nbytes, offset, name):
    info = region(nbytes, layout=ArrayLayout(shape, encode_dtype(np.dtype(dtype)), **layout))
    assert describe(info, Conflict(offset, offset, (Author(0), Author(1)))).first.name == name
