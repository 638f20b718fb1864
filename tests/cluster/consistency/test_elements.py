"""Racing stores to an element of a `release` array never mix, and stores to its parts are never lost."""

import ctypes
import itertools

import numpy as np
import pytest

from dsm.testing import Cluster
from helpers.waiting import wait_until

RELEASE = {"consistency": "release"}
#: Neither value of a pair changes a byte that the other one does.
PAIRS = {
    "u2": (5, 768),
    "i4": (5, 768),
    "i8": (5, 768),
    "f4": (2.0, 1e-45),
    "f8": (2.0, 5e-324),
    "m8[s]": (5, 768),
}


MEMORY = {
    "array": lambda node, name, count, dtype: node.array(name, count, dtype, **RELEASE),
    "object": lambda node, name, count, dtype: node.share(name, [np.zeros(count, dtype)], **RELEASE)[0],
    "region": lambda node, name, count, dtype: node.region(name, 8 * count, **RELEASE).array(count, dtype),
    "heap": lambda node, name, count, dtype: node.broadcast(node.heap(name, **RELEASE).array(count, dtype)),
}


def meet_without_releasing(node):
    arrived = node.atomic("arrived", relaxed=True)
    turn = arrived.fetch_add() // node.size
    wait_until(lambda: arrived.load() >= node.size * (turn + 1))


def store_at_once(node, array, view, index, value):
    """Both nodes have the page, and neither releases before the other has stored."""
    array.copy()
    node.barrier()
    view[index] = value
    meet_without_releasing(node)
    node.barrier()


def race(node, kind, dtype, count):
    array = MEMORY[kind](node, f"{kind} {dtype} {count}", count, dtype)
    store_at_once(node, array, array, count // 2, PAIRS[dtype][node.rank])
    return array[count // 2]


@pytest.mark.parametrize(
    ("kind", "dtype", "count"),
    [*itertools.product(["array"], PAIRS, [1]), *itertools.product(MEMORY, ["i8"], [100, 5_000_000])],
)
def test_one_of_two_racing_stores_wins(two, kind, dtype, count):
    first, second = two.all(race, kind, dtype, count)
    assert first == second and first in np.array(PAIRS[dtype]).astype(dtype)


def race_with_the_first_author(node, late):
    """Rank 0 changes one byte of each element, and sends only those.  The other store must not mix in."""
    array = node.array(f"authored {late}", 512, "i8", **RELEASE)
    if node.rank == 0:
        array[:] = 1 << 40
    node.barrier()
    array.copy()
    node.barrier()
    if node.rank < 2:
        array[:: 1 + node.rank] = (1 << 40) + (5, 768)[node.rank]
    meet_without_releasing(node)
    if late != node.rank < 2:
        node.release()
    meet_without_releasing(node)
    node.barrier()
    return array.tolist()


@pytest.mark.parametrize("late", [0, 1, None])
def test_the_short_diffs_of_a_pages_only_author_do_not_mix_either(late):
    with Cluster(nodes=3) as cluster:
        first, *others = cluster.all(race_with_the_first_author, late)
    assert others == [first] * 2
    assert set(first[1::2]) == {(1 << 40) + 5} and set(first[::2]) <= {(1 << 40) + 5, (1 << 40) + 768}


def count_up(node):
    array = node.array("counters", 100_000, "i8", home=0, **RELEASE)
    for step in range(12):
        if step == 2:
            before = node.statistics().message_bytes_out
        if node.rank == 0:
            array += 1
        node.barrier()
        assert (array == step + 1).all()
        node.barrier()
    return (node.statistics().message_bytes_out - before) / (10 * array.nbytes)


def test_an_only_author_sends_just_the_changed_bytes(two):
    assert 0.1 < two.all(count_up)[0] < 0.5


def race_in_packed_arrays(node):
    arrays = [node.array(f"small {it}", 8, "i8" if it % 2 else "u1", **RELEASE) for it in range(300)]
    store_at_once(node, arrays[-1], arrays[-1], 0, PAIRS["i8"][node.rank])
    store_at_once(node, arrays[-2], arrays[-2], node.rank, 1)
    return arrays[-1][0], arrays[-2].sum()


def test_neighbours_in_an_arena_keep_their_own_widths(two):
    assert set(two.all(race_in_packed_arrays)) in ({(5, 2)}, {(768, 2)})


def with_new_dtype(array):
    view = array[:]
    view.dtype = "u4"
    return view


VIEWS = {
    "view": lambda array: array.view("u4"),
    "view of a subclass": lambda array: np.ma.masked_array(array).view("u4").data,
    "subarray": lambda array: array.view(("u4", 2))[0],
    "frombuffer": lambda array: np.frombuffer(array, "u4"),
    "constructor": lambda array: np.ndarray(2, "u4", array),
    "memoryview": lambda array: memoryview(array).cast("B").cast("I"),
    "dtype": with_new_dtype,
}


def store_halves(node, name):
    array = node.array(name, 1, "u8", **RELEASE)
    store_at_once(node, array, VIEWS[name](array), node.rank, 7 + node.rank)
    return array[0]


@pytest.mark.parametrize("name", VIEWS)
def test_stores_through_a_narrower_view_all_arrive(two, name):
    assert two.all(store_halves, name) == [7 + (8 << 32)] * 2


def store_parts(node):
    number = node.array("complex", 1, "c8", **RELEASE)
    store_at_once(node, number, (number.real, number.imag)[node.rank], 0, 1)
    record = node.array("record", 1, "u1, u1, u2, u4", **RELEASE)
    store_at_once(node, record, record[f"f{node.rank}"], 0, 1)
    region = node.region("bytes", 8, **RELEASE)
    store_at_once(node, region.array(1, "u8"), region.buffer, node.rank, 1)
    return number[0], record[0].item(), bytes(region.buffer)


def test_the_parts_of_complex_numbers_records_and_buffers_are_separate(two):
    assert two.all(store_parts) == [(1 + 1j, (1, 1, 0, 0), b"\1\1" + bytes(6))] * 2


def race_after_dsm_has_read(node, path):
    array = node.array("saved", 1000, "i8", **RELEASE)
    node.save(f"{path}/{node.rank}.npy", array)
    node.allreduce(array)
    store_at_once(node, array, array, 0, PAIRS["i8"][node.rank])
    return array[0]


def test_the_views_that_dsm_makes_for_itself_do_not_count(two, tmp_path):
    assert set(two.all(race_after_dsm_has_read, tmp_path)) in ({5}, {768})


def read_while_updated(node):
    array, seen = node.array("flipping", 512, "i8", **RELEASE), set()
    array.copy()
    node.barrier()
    for step in itertools.count():
        if node.rank:
            array[:: 1 + step % 3] = -(step % 2)
            node.release()
        else:
            seen.update(np.unique(array).tolist())
        if step == 3000:
            return seen


def test_a_reader_never_sees_half_of_an_update(two):
    assert two.all(read_while_updated)[0] <= {0, -1}


def store_through_a_pointer(node, name, offset, value):
    array = node.array(name, 1, "u8", **RELEASE)
    for step in range(3):
        store_at_once(
            node, array, (ctypes.c_uint32 * 2).from_address(array.ctypes.data), offset, value + step
        )


def test_a_race_that_may_have_dropped_a_part_is_reported_once(capfd):
    with Cluster(nodes=2) as cluster:
        for name, offsets in ("equal", (0, 0)), ("halves", (0, 1)):
            calls = [
                it.start(store_through_a_pointer, name, at, 7)
                for it, at in zip(cluster.workers, offsets, strict=True)
            ]
            [it.result() for it in calls]
    errors = capfd.readouterr().err
    assert errors.count("region 'halves', byte") in (1, 2) and "equal" not in errors
