"""Updates of short, scattered rows leave the pages where they are, and give the same results as numpy."""

from __future__ import annotations

import contextlib
import operator
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.errors import ClosedError, OwnerDiedError, PageLostError, PageTimeoutError
from dsm.testing import Cluster
from dsm.worker.arrays import rows as row_calls
from helpers.waiting import wait_until

pytestmark = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")

SHAPE = 40_000, 64
#: One row in each of 300 pages.
ROWS = np.random.default_rng(0).choice(SHAPE[0] // 8, 300, replace=False) * 8


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def user(cluster):
    """A worker whose node has no page of the table, and only a third of its directory."""
    cluster.workers[1].call(_fill)
    yield cluster.workers[0]
    cluster.workers[1].call(_destroy)


def _table(node):
    return node.array("table", SHAPE, consistency="sequential")


def _initial():
    return np.arange(SHAPE[0] * SHAPE[1], dtype=float).reshape(SHAPE)


def _fill(node):
    _table(node)[:] = _initial()


def _destroy(node):
    node.destroy("table")


def _counts(node):
    it = node.statistics()
    return np.array([it.rows_remote, it.pages_in])


def _outcome(statement, array):
    """Run a statement on `a`, and describe its error or its variable `x`."""
    names = {"a": array, "i": ROWS, "np": np, "x": np.zeros(0)}
    try:
        exec(statement, names)
    except (ValueError, TypeError, IndexError, OverflowError) as error:
        return repr(error)
    x = names["x"]
    return x.dtype, x.shape, x.strides, x.tobytes()


def _compare(node, statement):
    """Check a statement against a private array; return its remote rows and the pages that it fetched."""
    table, private, before = _table(node), _initial(), _counts(node)
    assert _outcome(statement, table) == _outcome(statement, private)
    counts = _counts(node) - before
    assert table.tobytes() == private.tobytes()
    return tuple(counts)


@pytest.mark.parametrize(
    ("statement", "rows"),
    [
        ("a[i] += (x := a[i]) * 2", 900),
        ("a[i] = 7", 300),
        ("a.reshape(-1)[32:-32].reshape(-1, 64)[i[i > 0] - 1] += 1", 1200),  # each row lies on two pages
        ("a[i - len(a)] = np.arange(64, dtype='i2')", 300),
        ("j = i.astype('u2').reshape(3, 100); a[j] -= (x := a[j])", 900),
        ("a[i, 5] *= (x := a[i, 5])", 900),
        ("a[i, ..., 3:20] += 1", 600),
        ("a[::-1][i] += 1", 600),
        ("a[np.r_[i, i[:50]]] = np.arange(350)[:, None]", 300),
        ("a.view('>m8[s]')[i] += 1", 600),
        ("a.view('u1')[i, 1:23] += 9", 600),
        ("a[np.arange(0, len(a), 8)] += 1", 10_000),  # the store needs several batches
    ],
)
def test_a_sparse_update_moves_rows_and_no_pages(user, statement, rows):
    assert user.call(_compare, statement) == (rows, 0)


@pytest.mark.parametrize(
    "statement",
    [
        "x = a[i]",
        "a[i[:100]] += 1",
        "a[np.arange(5000)] += 1",
        "a[i, ::2] += 1",
        "a[i, i % 64] += 1",
        "a[i] = [1] * 64",
        "a[np.r_[i, i].reshape(2, -1)[::-1], 0] = np.arange(600.0).reshape(2, -1)[::-1]",
        "a.view('f8,f8')[['f0']][i] = 0",
        "a[np.r_[1:50, i]] = a[:349]",
        "a[i] = np.ones(3)",
        "a[i] = 'text'",
        "a[np.r_[i, len(a)]] = 1",
        "b = a[:]; b.flags.writeable = False; b[i] = 1",
    ],
)
def test_other_subscripts_and_errors_are_left_to_numpy(user, statement):
    assert user.call(_compare, statement)[0] == 0


def _add(node, steps, synchronizes=True):
    """Return the remote rows of each step."""
    table, counter, counts = _table(node), node.atomic("steps"), [_counts(node)[0]]
    for _ in range(steps):
        table[ROWS] += 1
        if synchronizes:
            counter.store(0)
        counts.append(_counts(node)[0])
    return np.diff(counts)


def _added(node):
    return set((_table(node)[ROWS] - _initial()[ROWS]).flat)


@pytest.mark.parametrize(("synchronizes", "steps"), [(True, 20), (False, 6)])
def test_pages_move_to_a_node_that_keeps_updating_them(user, synchronizes, steps):
    counts = user.call(_add, steps, synchronizes)
    assert (counts[0], counts[-1]) == (600, 0)
    assert user.call(_added) == {steps}


def _evaluate_after_training(node):
    table, counter, before = _table(node), node.atomic("steps"), _counts(node)
    for step in range(50):
        rows = ROWS if step else ROWS[:1]
        values = table[rows]
        if not step:
            table[rows] = values
        counter.store(0)
    return (_counts(node) - before)[0]


def test_pages_are_cached_even_if_a_load_is_mistaken_for_an_update(user):
    assert 0 < user.call(_evaluate_after_training) <= 30 * len(ROWS)


def _update_under_signals(node):
    """Let a signal handler wait for another thread's update."""
    table, pool, done = _table(node), ThreadPoolExecutor(1), []

    def update(rows):
        table[rows] += 1

    previous = signal.signal(signal.SIGALRM, lambda *_: done.append(pool.submit(update, ROWS + 1).result(20)))
    signal.setitimer(signal.ITIMER_REAL, 0.004)
    update(np.arange(0, SHAPE[0], 8))
    wait_until(lambda: done)
    signal.signal(signal.SIGALRM, previous)
    pool.shutdown()
    return _added(node)


def test_a_signal_handler_may_wait_for_another_update(user):
    assert user.call(_update_under_signals) == {1}


def _store_without_memory(node):
    with mock.patch.object(row_calls, "call", side_effect=MemoryError), pytest.raises(MemoryError):
        _table(node)[ROWS] = 0


def test_numpy_does_not_repeat_a_store_that_has_failed_halfway(user):
    user.call(_store_without_memory)


def _fill_half(node):
    np.split(node.array("large", (200_000, 64), consistency="sequential"), 2)[node.rank][:] = 1


def _use_the_other_half(node):
    table, before = node.open("large"), _counts(node)
    for rows in np.random.default_rng(0).choice(range(120_000, 200_000, 8), (20, 50), replace=False):
        table[rows] += 1
        assert (np.broadcast_to(table, table.shape)[rows] == 2).all()
    return tuple(_counts(node) - before)


@pytest.fixture
def gated():
    """A worker whose node has no room for the other half of a table."""
    with Cluster(nodes=2, memory="90M") as cluster:
        cluster.all(_fill_half)
        yield cluster.workers[0]


def test_reads_and_small_batches_are_remote_too_on_a_gated_node(gated):
    assert gated.call(_use_the_other_half) == (3000, 0)


def _read_batches(node, batches):
    table, before = node.open("large"), _counts(node)
    assert all((table[rows] == 1).all() for rows in batches)
    return (_counts(node) - before)[0]


def test_a_gated_node_fetches_a_large_working_set_that_fits():
    with Cluster(nodes=2, memory=["90M", "500M"]) as cluster:
        cluster.workers[1].call(_fill_half)
        batches = np.random.default_rng(0).integers(120_000, 160_000, (100, 4000))
        assert cluster.workers[0].call(_read_batches, batches) < 0.7 * batches.size


def test_a_gated_node_fetches_only_hot_pages(gated):
    uniform = np.random.default_rng(0).integers(120_000, 200_000, (100, 4000))
    assert gated.call(_read_batches, uniform) == uniform.size
    assert gated.call(_read_batches, [120_000 + ROWS] * 100) <= 64 * len(ROWS)


def test_a_gated_node_fetches_a_dense_range(gated):
    assert gated.call(_read_batches, [np.arange(190_000, 200_000)]) == 0


def test_an_update_invalidates_the_copies_of_readers(cluster, user):
    assert cluster.workers[2].call(_added) == {0}
    user.call(_add, 1)
    assert cluster.all(_added) == [{1}] * 3


def _train(node, consistency):
    """Two threads update random rows, some of which cross pages, and a few reads move pages meanwhile."""
    table = node.array(consistency, (300_000, 33), "i4", consistency=consistency)
    np.array_split(table, node.size)[node.rank][:] = 1
    expected, random = np.ones(len(table), "i4"), np.random.default_rng(0)

    def update(rows):
        table[rows[20:]] += 1
        assert (table[rows[:20], 0] == expected[rows[:20]]).all()

    with ThreadPoolExecutor(2) as pool:
        for _ in range(8):
            node.barrier()
            batches = random.choice(len(table), (node.size, 2, 500), replace=False)
            list(pool.map(update, batches[node.rank]))
            expected[batches[..., 20:]] += 1
    node.barrier()
    return (table == expected[:, None]).all()


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_concurrent_updates_are_exact(cluster, consistency):
    before = sum(cluster.all(_counts))
    assert all(cluster.all(_train, consistency))
    assert sum(cluster.all(_counts))[0] > before[0]


def _clear(node):
    _table(node)[ROWS] = 0


def _open_lock(node):
    locks = (node.lock(f"table {number}") for number in range(100))
    node.table_lock = next(lock for lock in locks if lock._info.home == 0)


def _lock(node):
    node.table_lock.acquire()


def _bytes_sent(node):
    return node.statistics().message_bytes_out


@contextlib.contextmanager
def _store_in_flight(cluster, store=_clear):
    """Stop node 1, and yield the result of a store that the first worker has sent to it under a lock."""
    storer, observer, owner, _ = cluster.workers
    cluster.all(_open_lock)
    owner.call(_fill)
    storer.call(_add, 1)
    storer.call(_lock)
    before = observer.call(_bytes_sent)
    os.kill(cluster.managers[1].pid, signal.SIGSTOP)
    try:
        stored = storer.start(store)
        wait_until(lambda: observer.call(_bytes_sent) > before + 10_000)
        yield stored
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(cluster.managers[1].pid, signal.SIGCONT)


def test_a_store_has_no_effect_after_its_timeout(monkeypatch):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", "2")
    with Cluster(nodes=2, workers=2) as cluster:
        with _store_in_flight(cluster) as stored, pytest.raises(PageTimeoutError, match="'table': node 1"):
            stored.result()
        assert cluster.workers[0].call(_added) == {1}


def test_a_store_has_no_effect_after_the_death_of_its_worker_is_reported():
    with Cluster(nodes=2, workers=2) as cluster:
        with _store_in_flight(cluster):
            cluster.workers[0].kill()
            with pytest.raises(OwnerDiedError):
                cluster.workers[1].call(_lock)
        assert cluster.workers[1].call(_added) == {1}


def _close_while_clearing(node):
    table, before = _table(node), _bytes_sent(node)
    with ThreadPoolExecutor(1) as pool:
        stored = pool.submit(operator.setitem, table, ROWS, 0)
        wait_until(lambda: _bytes_sent(node) > before + 10_000)
        node.close()
        stored.result()


def test_a_store_has_no_effect_after_its_node_is_closed():
    with Cluster(nodes=2, workers=2) as cluster:
        with _store_in_flight(cluster, _close_while_clearing) as stored, pytest.raises(ClosedError):
            stored.result()
        assert cluster.workers[1].call(_added) == {1}


def test_a_store_fails_if_the_owner_dies():
    with Cluster(nodes=2, workers=2) as cluster, _store_in_flight(cluster) as stored:
        os.kill(cluster.managers[1].pid, signal.SIGKILL)
        with pytest.raises(PageLostError, match="node 1 has died"):
            stored.result()
