"""`node.take` and `node.add_at` agree with numpy, lose no update, and leave the pages where they are."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import tracemalloc
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import dsm
from dsm.testing import Cluster
from helpers.waiting import wait_until

MODELS = {
    "sequential": {"consistency": "sequential"},
    "release": {"consistency": "release"},
    "kept homes": {"consistency": "release", "home": "block"},
    "bounded": {"consistency": "bounded", "max_staleness": 60},
}
SHAPE = 16_384, 64
ROWS = np.random.default_rng(0).choice(SHAPE[0], 300, replace=False)
_names = map("rows {}".format, itertools.count())
each_model = pytest.mark.parametrize("model", MODELS)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=4, workers=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def alone():
    with Cluster(workers=2) as cluster:
        yield cluster


def _together(workers, function, *arguments):
    return [each.result() for each in [worker.start(function, *arguments) for worker in workers]]


def _homes(options):
    """Let the arrays that have a `home` keep it."""
    return mock.patch.dict(os.environ, DSM_SINGLE_WRITER="off" if options.get("home") == "block" else "on")


def _fill(node, name, shape, options, part, parts):
    with _homes(options):
        mine = np.array_split(node.array(name, shape, **options), parts)[part]
    node.prefetch(mine, write=True)
    mine[:] = 1
    node.release()


def _ones(owners, model="sequential", shape=SHAPE, **options):
    """Create an array, of which each of the `owners` fills one part, and return its name."""
    name = next(_names)
    for part, owner in enumerate(owners):
        owner.call(_fill, name, shape, MODELS[model] | options, part, len(owners))
    return name


def _add(node, name, rows=ROWS):
    node.add_at(node.open(name), rows, 1)


def _taken(node, name, rows=ROWS):
    return set(np.unique(node.take(node.open(name), rows)))


# -- numpy's results ---------------------------------------------------------------------------------------

_BYTES = 1 << 18
_NUMBERS = ["?", "i1", "u1", "i2", "u4", "i8", "u8", "f2", "f4", "f8", "g", "c8", "c16", ">i4", ">f8"]


@st.composite
def _cases(draw):
    """Draw a view of some bytes, an index and values."""
    random, numbers = np.random.default_rng(draw(st.integers(0, 1000))), st.sampled_from(_NUMBERS)
    dtype, value_dtype = draw(
        st.tuples(numbers, numbers)
        | numbers.map(lambda it: (it, it))
        | st.sampled_from([("M8[s]", "m8[m]"), ("m8[s]", "i4")])
    )
    shape = draw(st.permutations([draw(st.integers(1, 600)), *draw(st.lists(st.integers(1, 5), max_size=2))]))
    steps = tuple(slice(None, None, draw(st.sampled_from([1, 1, -1, 2]))) for _ in shape)
    layout = shape, dtype, draw(st.sampled_from([0, 8, 4000, 4093])), draw(st.sampled_from("CF")), steps
    view = _view(np.zeros(_BYTES, "u1"), layout)
    counts = draw(st.sampled_from([(900,), (7,), (3, 4), (), (0,)]))
    index = tuple(
        random.integers(-length, length, counts[axis:], draw(st.sampled_from(["i2", "i8"])))
        for axis, length in enumerate(view.shape[: draw(st.integers(1, 3))])
    )
    selected = view[index].shape
    values = np.asarray(random.random(selected[draw(st.integers(0, len(selected))) :]) * 3)
    if view.dtype.kind in "iu" and view.itemsize < 4 and np.dtype(value_dtype).kind in "fc":
        values = values / 4  # converting a float that is out of range is undefined
    return layout, index if len(index) > 1 else index[0], np.asarray(values).astype(value_dtype)


def _view(memory, layout):
    shape, dtype, offset, order, steps = layout
    return np.ndarray(shape, dtype, memory, offset, order=order)[steps]


def _add_to_view(node, name, model, layout, index, values):
    with warnings.catch_warnings(action="ignore"):
        node.add_at(_view(node.array(name, _BYTES, "u1", **MODELS[model]), layout), index, values)
    node.release()


def _read_view(node, name, layout, index):
    node.acquire()
    view = _view(node.open(name), layout)
    found = node.take(view, index), view.copy()
    assert found[0].dtype == view[index].dtype
    node.destroy(name)
    return found


@settings(max_examples=60)
@given(case=_cases(), model=st.sampled_from(list(MODELS)), data=st.data())
def test_concurrent_calls_give_numpys_result(cluster, alone, case, model, data):
    everyone = data.draw(st.sampled_from([cluster, cluster, alone])).workers
    workers = data.draw(st.permutations(everyone))[: data.draw(st.integers(1, 7))]
    (layout, index, values), name = case, next(_names)
    expected = _view(np.zeros(_BYTES, "u1"), layout)
    if len(workers) > 1 and expected.dtype.kind in "fc" and values.ndim:
        # Rounding depends on the order of the additions, unless an item always gets the same value.
        addends = np.zeros(expected.shape, values.dtype)
        addends[index] = values
        values = addends[index]
    with warnings.catch_warnings(action="ignore"):
        for _ in workers:  # some versions of numpy.add.at broadcast incorrectly
            np.add.at(
                expected, index, np.broadcast_to(values, expected[index].shape) if values.ndim else values
            )
    _together(workers, _add_to_view, name, model, layout, index, values)
    taken, whole = everyone[0].call(_read_view, name, layout, index)
    assert np.array_equal(whole, expected)
    assert np.array_equal(taken, expected[index])


def _outcome(statement, array, take, add_at):
    names = {"a": array, "i": np.array([5, 900, 5, -1]), "np": np, "take": take, "add_at": add_at}
    try:
        result = eval(statement, names)
    except (IndexError, TypeError, ValueError) as error:
        return repr(error), array.tobytes()
    return type(result), np.shape(result), np.asarray(result).tolist(), array.tobytes()


def _compare(node, name, statement):
    shared = node.open(name)
    expected = _outcome(statement, np.ones(shared.shape), np.ndarray.__getitem__, np.add.at)
    assert _outcome(statement, shared, node.take, node.add_at) == expected
    assert _outcome(statement, np.ones(shared.shape), node.take, node.add_at) == expected
    node.destroy(name)


@pytest.mark.parametrize(
    "statement",
    [
        *(
            call.format(index)
            for call in ("take(a, {})", "add_at(a, {}, 2)")
            for index in (
                *("[3, 3]", "[]", "(7, 1)", "np.s_[i, 1:]", "np.s_[..., [0]]", "np.arange(1000) > 9"),
                *("[1, 1000]", "[-1001]", "i / 1", "(i, [0, 1])", "(i, 0, 0)", "(i, 3)"),
                *("np.s_[9:2:-2]", "np.s_[i, None, ::2]", "np.s_[i, :0]", "np.s_[i, :, :]", "(7, 1, ...)"),
            )
        ),
        "take(a.view('i4,S20'), i)",
        "take(a[:0], i)",
        "add_at(a, i, np.ones(2))",
        "add_at(a, i, 'text')",
        "add_at(a, i, None)",
        "add_at(a, i, 2**70)",
        "add_at(a, i, a[4:8])",
        "add_at(a.view('u1'), i, -1)",
        "add_at(a.view('i4,i4'), i, 1)",
        "add_at(a.view('M8[s]'), i, 0.5)",
    ],
)
def test_other_indices_and_all_errors_are_numpys(cluster, statement):
    cluster.workers[0].call(_compare, _ones(cluster.workers[2:3], shape=(1000, 3)), statement)


def _peak_bytes(node, name, index):
    table = node.array(name, (4_000_000, 2), "u1")
    node.take(table, [0])
    tracemalloc.start()
    try:
        node.add_at(table, index, node.take(table, index))
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "index",
    [
        *(np.s_[[-1], :], np.s_[[3], ...], np.s_[:4], np.uint32(5), np.s_[..., [3], 1], np.s_[None, [3]]),
        *(np.s_[:4, [1]], np.s_[7, [True, False]], np.s_[True, 7], np.s_[[3], None, 0], np.s_[::2, :0]),
    ],
    ids=str,
)
def test_a_few_rows_of_a_long_array_need_little_memory(alone, index):
    assert alone.workers[0].call(_peak_bytes, next(_names), index) < 1 << 20


def _add_extension(node, name, dtype, values):
    node.add_at(node.array(name, (200, 64), "u1").view(dtype), ROWS % 200, values)
    node.release()


def _take_bytes(node, name):
    return node.take(node.open(name), np.arange(200)).tobytes()


@pytest.mark.parametrize("dtype", ["bfloat16", "float8_e5m2"])
@pytest.mark.parametrize("value_dtype", [None, "f4", "f8", "i1"])
def test_extension_dtypes_round_as_in_numpy(cluster, dtype, value_dtype):
    dtype, name = np.dtype(getattr(pytest.importorskip("ml_dtypes"), dtype)), next(_names)
    expected, workers = np.zeros((200, 64), "u1").view(dtype), cluster.workers[1:4]
    values = np.random.default_rng(0).normal(0, 9, expected[ROWS % 200].shape).astype(value_dtype or dtype)
    for _ in workers:
        np.add.at(expected, ROWS % 200, values)
    _together(workers, _add_extension, name, dtype, values)
    assert cluster.workers[0].call(_take_bytes, name) == expected.tobytes()


def _count(node, name):
    counts, bins = node.open(name), np.random.default_rng(0).integers(0, 5000, 1_000_000)
    node.add_at(counts, bins, 1)
    return (node.take(counts, bins) == 1 + np.bincount(bins)[bins]).all()


@pytest.mark.parametrize("dtype", ["i8", "f8"])
def test_a_histogram_may_have_more_indices_than_a_batch(cluster, dtype):
    assert cluster.workers[0].call(_count, _ones(cluster.workers[2:5:2], shape=5000, dtype=dtype))


def test_a_row_may_be_longer_than_a_batch(cluster):
    name = _ones(cluster.workers[2:3], shape=(2, 600_001))
    cluster.workers[0].call(_add, name, [1, 1])
    assert [cluster.workers[0].call(_taken, name, [row]) for row in (0, 1)] == [{1}, {3}]


# -- concurrency and order ---------------------------------------------------------------------------------


def _contend(node, name, model):
    """Two threads add to the first columns, while plain accesses to the others move and copy the pages."""
    with _homes(MODELS[model]):
        table, rows = node.array(name, (60, 100), "i8", **MODELS[model]), np.arange(60)

    def work(thread):
        own = table[:, 70 + 2 * node.rank + thread]
        for step in range(3):
            node.add_at(table[:, :70], rows, 1)
            own[step::3] = step
            node.add_at(own, rows[step::3], 5)
            assert {*own[step::3], *node.take(own, rows[step::3])} == {step + 5}
            if model == "release" and step == 1:
                node.rehome(table)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(work, range(2)))
    node.barrier()
    return set(node.take(table[:, :70], rows).flat)


@each_model
def test_no_update_is_lost_while_pages_move(cluster, model):
    assert cluster.all(_contend, next(_names), model) == [{48}] * 8


def _loaded(node, name):
    node.acquire()
    return set(node.open(name)[ROWS].flat)


def _add_and_load(node, name):
    _add(node, name)
    found = set(node.open(name)[ROWS].flat)
    node.release()
    return found


@each_model
def test_an_addition_replaces_read_copies(cluster, model):
    name, (adder, reader) = _ones(cluster.workers[4::2], model), cluster.workers[1:3]
    assert _together([adder, reader], _loaded, name) == [{1}, {1}]
    assert adder.call(_add_and_load, name) == {2}
    assert reader.call(_taken if model == "bounded" else _loaded, name) == {2}


def _traffic(node, name):
    table, before = node.open(name), node.statistics()
    for _ in range(10):
        node.add_at(table, ROWS, node.take(table, ROWS))
    fields = "messages_out", "pages_in", "rows_remote", "message_bytes_in"
    return [getattr(node.statistics(), each) - getattr(before, each) for each in fields]


@each_model
def test_each_call_sends_one_request_to_each_owner_and_moves_no_page(cluster, model):
    name, user = _ones(cluster.workers[::2], model), cluster.workers[2]
    user.call(_taken, name)
    messages, pages, rows, nbytes = user.call(_traffic, name)
    assert (messages // 20, pages, rows) == (3, 0, 20 * np.count_nonzero(ROWS // 4096 != 1))
    assert nbytes < 1.05 * 512 * rows / 2


def _add_under_pin(node, name, write):
    with node.pin(node.open(name)[:8], write=write) as pinned:
        node.add_at(pinned, [3], 1)
        return pinned[3, 0]


@pytest.mark.parametrize("write", [False, True])
def test_a_worker_does_not_wait_for_its_own_pin(cluster, write):
    user, owners = cluster.workers[0], cluster.workers[2:3]
    assert user.call(_add_under_pin, _ones(owners, shape=(8, 8)), write) == 2
    with pytest.raises(dsm.UsageError, match="has pinned pages"):
        user.call(_add_under_pin, _ones(owners, "release", (8, 8)), write)


# -- kinds of arrays ---------------------------------------------------------------------------------------


def test_only_the_writer_adds_to_a_read_only_array(cluster):
    writer, reader = cluster.workers[1:3]
    name = _ones([writer], writer=1)
    writer.call(_add, name)
    with pytest.raises(dsm.NotPermittedError, match="read-only except in the main process of rank 1"):
        reader.call(_add, name)
    assert reader.call(_taken, name) == {2}


def _add_to_heap_array(node):
    array = node.heap("rows").array((50, 30), "f8")
    array[:] = 1
    node.add_at(array, [4, 4], 1)
    return node.take(array, ([3, 4], 0)).tolist()


def test_heap_arrays_work_too(cluster):
    assert cluster.workers[3].call(_add_to_heap_array) == [1, 3]


def _use_after_destroy(node, name):
    array = node.open(name)
    node.destroy(name)
    with pytest.raises(dsm.ClosedError):
        node.take(array, [0])
    with pytest.raises(dsm.ClosedError):
        node.add_at(array, [0], 1)


def test_a_destroyed_array_raises_an_error(cluster):
    cluster.workers[0].call(_use_after_destroy, _ones(cluster.workers[2:3], shape=5))


def _update_file(node, path, model):
    table = node.load(path, model, **MODELS[model])
    assert table[:, 0].sum() == len(table)
    node.barrier()
    node.add_at(table, ROWS * 6, 1)
    node.barrier()
    found = _taken(node, model, ROWS * 6), _taken(node, model, ROWS * 6 + 3)
    node.barrier()
    if node.rank == 0:
        node.destroy(model)
    return found


@pytest.mark.parametrize("spills", [False, True])
def test_a_loaded_file_may_exceed_the_memory_limit(tmp_path, spills):
    np.save(path := tmp_path / "table.npy", np.ones((6 * SHAPE[0], 64)))
    with Cluster(nodes=2, memory="32M", spill=tmp_path if spills else None) as cluster:
        for model in "sequential", "kept homes":
            assert cluster.all(_update_file, path, model) == [({3}, {1})] * 2


def _overfill(node):
    node.add_at(node.array("large", (30_000, 512))[:, 0], np.arange(30_000), 1)


def test_additions_respect_the_memory_limit():
    with Cluster(nodes=2, memory="32M") as cluster, pytest.raises(dsm.LimitError, match="memory limit"):
        cluster.workers[0].call(_overfill)


# -- failures ----------------------------------------------------------------------------------------------


def test_additions_survive_their_owner_with_replicas():
    with Cluster(nodes=3, replicas=1) as cluster:
        for model in MODELS:
            assert cluster.all(_contend, next(_names), model) == [{18}] * 3
        user, names = cluster.workers[0], [_ones(cluster.workers[1:], model) for model in MODELS]
        for name in names:
            user.call(_add, name)
        os.kill(cluster.managers[2].pid, signal.SIGKILL)
        for name in names:
            assert user.call(_taken, name) == {2}
            assert user.call(_add_and_load, name) == {3}


def _bytes_sent(node):
    return node.statistics().message_bytes_out


@contextlib.contextmanager
def _in_flight(cluster, name):
    """Stop node 1, and yield the result of an addition that the first worker has sent to it."""
    adder, observer = cluster.workers[:2]
    adder.call(_taken, name)
    before = observer.call(_bytes_sent)
    os.kill(cluster.managers[1].pid, signal.SIGSTOP)
    try:
        added = adder.start(_add, name)
        wait_until(lambda: observer.call(_bytes_sent) > before + 10_000)
        yield added
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(cluster.managers[1].pid, signal.SIGCONT)


def _lock(node):
    node.lock("table").acquire()


def test_a_workers_death_is_reported_after_its_addition():
    with Cluster(nodes=2, workers=2) as cluster:
        (adder, heir), name = cluster.workers[:2], _ones(cluster.workers[2:3])
        adder.call(_loaded, name)  # the owner must invalidate copies that the dead worker has mapped
        adder.call(_lock)
        with _in_flight(cluster, name):
            adder.kill()
        with pytest.raises(dsm.OwnerDiedError):
            heir.call(_lock)
        assert heir.call(_loaded, name) == {2}


def _add_to_split_item(node):
    items = node.array("split", 8192, "u1")[4092:4100].view("i8")
    node.add_at(items, [0], -1)
    return items[0]


def _interrupt_release(node):
    def interrupt(*_):
        patch.stop()
        raise KeyboardInterrupt

    patch = mock.patch.object(dsm.Lock, "_release", interrupt)
    patch.start()
    with pytest.raises(KeyboardInterrupt):
        _add_to_split_item(node)


def test_ctrl_c_does_not_block_items_on_two_pages(alone):
    alone.workers[0].call(_interrupt_release)
    assert [worker.call(_add_to_split_item) for worker in alone.workers] == [-2, -3]


def _lock_split_items(node):
    node.lock("dsm.add_at").acquire()


def test_a_death_does_not_block_items_on_two_pages():
    with Cluster(workers=2) as cluster:
        cluster.workers[0].call(_lock_split_items)
        cluster.workers[0].kill()
        assert [cluster.workers[1].call(_add_to_split_item) for _ in range(2)] == [-1, -2]


def test_calls_fail_if_the_owner_is_stopped_or_dies(monkeypatch):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", "1.5")
    with Cluster(nodes=2, workers=2) as cluster:
        name = _ones(cluster.workers[2:3])
        with _in_flight(cluster, name) as added, pytest.raises(dsm.PageTimeoutError, match="node 1 did not"):
            added.result()
        assert cluster.workers[0].call(_taken, name) == {2}
        with _in_flight(cluster, name) as added, pytest.raises(dsm.PageLostError, match="node 1 has died"):
            os.kill(cluster.managers[1].pid, signal.SIGKILL)
            added.result()
        with pytest.raises(dsm.PageLostError, match="cannot read rows"):
            cluster.workers[0].call(_taken, name)


def add_wrapped_values(node):
    a = node.array(None, 3)
    for values in (
        np.ma.masked_equal([-999], -999),
        np.ones(1).view(type("Mass", (np.ndarray,), {"unit": "g"})),
    ):
        with pytest.raises(dsm.UsageError, match=r"masked values|convert units"):
            node.add_at(a, [0], values)
    return a.any()


def test_masked_values_and_units_are_refused(two):
    assert not two.workers[0].call(add_wrapped_values)
