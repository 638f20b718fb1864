"""Collective operations agree with numpy, for 1 to 7 workers on 1 to 4 nodes."""

import functools

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

import dsm
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers import collective_programs as programs

UFUNCS = {"sum": np.add, "prod": np.multiply, "min": np.minimum, "max": np.maximum}
OPS = st.sampled_from([*UFUNCS, np.logical_xor, np.fmax, np.subtract])
NUMBERS = (
    hnp.integer_dtypes() | hnp.unsigned_integer_dtypes() | hnp.floating_dtypes() | hnp.complex_number_dtypes()
)
#: Small ones, those near the limit of a barrier's messages, and those with several segments.
SHAPES = (
    hnp.array_shapes(min_dims=0, min_side=0, max_dims=4)
    | st.tuples(st.integers(800, 2100))
    | st.tuples(st.integers(100, 600), st.integers(200, 300))
)
LAYOUTS = st.sampled_from(["C", "F", "strided"])
OBJECTS = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text()
    | st.integers(0, 40_000).map(bytes),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=3,
)


@pytest.fixture(scope="module", params=["0", "01", "000", "0123", "21210", "001111", "0123120"])
def job(request):
    """Each digit is the node of a rank."""
    nodes = list(map(int, request.param))
    with Cluster(nodes=max(nodes) + 1, workers=0) as cluster:
        for rank, node in enumerate(nodes):
            cluster.workers.append(Worker(cluster.managers[node].socket, rank, len(nodes), None))
        yield cluster


def for_each_rank(job, data, strategy):
    return [data.draw(strategy) for _ in job.workers]


def assert_same(found, expected):
    assert found.dtype.newbyteorder("=") == expected.dtype.newbyteorder("=") and found.shape == expected.shape
    assert np.array_equal(found, expected)


@given(SHAPES, st.lists(NUMBERS, min_size=1, max_size=2), OPS, st.data())
def test_allreduce_of_arrays(job, shape, dtypes, op, data):
    given = for_each_rank(
        job, data, st.tuples(st.just(shape), st.sampled_from(dtypes), LAYOUTS, st.integers(0))
    )
    operands = [programs.operand(*each) for each in given]
    if op in ("sum", "prod"):  # integers accumulate as in np.sum
        common = np.empty(0, np.result_type(*operands)).sum().dtype
        operands = [it.astype(common) if it.dtype.kind in "iu" and it.itemsize < 8 else it for it in operands]
    expected = functools.reduce(UFUNCS.get(op, op), operands)
    for found in job.all(programs.call_with_arrays, "allreduce", given, op):
        assert_same(found, expected.astype(bool) if op is np.logical_xor else expected)


@given(
    st.sampled_from([(st.integers(), object), (st.floats() | st.just(0), float), (st.booleans(), bool)]),
    st.sampled_from(list(UFUNCS)),
    st.data(),
)
def test_allreduce_of_numbers(job, kind, op, data):
    given = for_each_rank(job, data, kind[0])
    with np.errstate(all="ignore"):
        expected = UFUNCS[op].accumulate(np.array(given, kind[1]))[-1]
    for found in job.all(programs.call, "allreduce", given, op):
        assert found == expected or (np.isnan(found) and np.isnan(expected))


@pytest.mark.parametrize("items", [100, 100_001])
def test_all_ranks_and_all_calls_get_the_same_bits(job, items):
    assert len({each.tobytes() for _ in range(5) for each in job.all(programs.sum_noise, items)}) == 1


@given(st.data())
def test_broadcast_and_allgather_of_arrays(job, data):
    dtypes = NUMBERS | st.sampled_from(["?", "M8[s]", "U3", "i2,f8", "O"])
    given = for_each_rank(job, data, st.tuples(SHAPES.filter(len), dtypes, LAYOUTS, st.integers(0)))
    arrays, root = [programs.operand(*each) for each in given], data.draw(st.integers(0, len(given) - 1))
    for found in job.all(programs.call_with_arrays, "broadcast", given, root):
        assert_same(found, arrays[root])
    for gathered in job.all(programs.call_with_arrays, "allgather", given):
        for found, expected in zip(gathered, arrays, strict=True):
            assert_same(found, expected)


@given(st.data())
def test_broadcast_and_allgather_of_objects(job, data):
    given = for_each_rank(job, data, OBJECTS)
    root = data.draw(st.integers(0, len(given) - 1))
    assert set(map(repr, job.all(programs.call, "broadcast", given, root))) == {repr(given[root])}
    assert set(map(repr, job.all(programs.call, "allgather", given))) == {repr(given)}


@given(st.integers(0, 10) | st.integers(0, 3000))
def test_each_task_goes_to_one_rank(job, count):
    assert sorted(task for own in job.all(programs.draw_tasks, count) for task in own) == list(range(count))


@given(st.integers(0, 10) | st.integers(0, 2**62))
def test_parts_of_a_length_are_even(job, length):
    parts = job.all(dsm.Node.part, length)
    assert [0, *(it.stop for it in parts)] == [*(it.start for it in parts), length]
    assert {it.stop - it.start - length // len(parts) for it in parts} <= {0, 1}


@given(st.tuples(st.integers(0, 10**6), st.integers(1, 40)), NUMBERS, st.integers(-2, 1), st.data())
def test_parts_of_a_shared_view_cover_it_and_are_nearly_even(job, shape, dtype, axis, data):
    index = tuple(data.draw(st.just(slice(None)) | st.slices(side)) for side in shape)
    parts, computed = zip(*job.all(programs.divide, shape, dtype, index, axis), strict=True)
    job.workers[0].call(dsm.Node.destroy, "divided")
    length = np.broadcast_to(0, shape)[index].shape[axis]
    assert all(each == list(parts) for each in computed)
    assert [0, *(it.stop for it in parts)] == [*(it.start for it in parts), length]
    assert all(abs(it.stop - it.start - length / len(parts)) < 1 + 0.02 * length / len(parts) for it in parts)
