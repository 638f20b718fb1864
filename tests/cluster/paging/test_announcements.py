"""A fancy index fetches its pages together, and gives the same results and errors as without that."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.errors import PageTimeoutError, UsageError
from dsm.testing import Cluster
from dsm.worker.arrays import indices

pytestmark = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")

SHAPE = 12_000, 512  # each row is one page


@pytest.fixture
def pair():
    """Two workers on two nodes.  The second one has written the table."""
    with Cluster(nodes=2) as cluster:
        cluster.workers[1].call(_fill)
        yield cluster.workers


def _table(node):
    return node.array("table", SHAPE, consistency="sequential")


def _fill(node):
    _table(node)[:, 0] = np.arange(SHAPE[0])


def _counts(node):
    it = node.statistics()
    return np.array([it.faults_read + it.faults_write, it.pages_in, it.pages_announced])


def _read(node, rows):
    """Return the faults, the pages received and the pages announced."""
    table, before = _table(node), _counts(node)
    assert (table[rows][:, 0] == rows).all()
    return tuple(_counts(node) - before)


def _rows(count):
    return np.random.default_rng(0).choice(SHAPE[0] // 2, count, replace=False) * 2


@pytest.mark.parametrize("count", [200, 5000])  # the control block holds 4096 runs
def test_a_load_fetches_exactly_its_pages_with_few_faults(pair, count):
    faults, received, announced = pair[0].call(_read, _rows(count))
    assert faults <= count // 2 < announced  # on a busy machine, a thread may stop waiting
    assert count <= received <= count + 256 * faults  # only faults cause read-ahead


def test_a_few_missing_pages_are_left_to_faults(pair):
    assert pair[0].call(_read, _rows(4)) == (4, 4, 0)


def _update(node, batches, is_augmented):
    table, announced = _table(node), []
    for rows in batches:
        before = node.statistics().pages_announced
        if is_augmented:
            table[rows] += 1
        else:
            table[rows] = table[rows] + 1
        announced.append(node.statistics().pages_announced - before)
    return announced


def test_an_update_learns_to_fetch_its_pages_for_writing(pair):
    first, *later = pair[0].call(_update, _rows(150).reshape(3, 50), False)
    assert first > 50 >= max(later) > 0  # the first one also upgrades its pages


def test_an_augmented_assignment_fetches_its_pages_for_writing_at_once(pair):
    assert pair[0].call(_update, [_rows(50)], True) == [50]


def _count_python_calls(node, rows):
    table = _table(node)
    with mock.patch.object(indices, "select", wraps=indices.select) as select:
        for _ in range(100):
            table[rows]
            np.arange(SHAPE[0])[rows]
    return select.call_count


def test_present_pages_and_private_arrays_cost_no_python_until_pages_are_missing_again(pair):
    assert 0 < pair[0].call(_count_python_calls, _rows(50)) <= 10
    pair[1].call(_fill)
    first, second = _rows(200).reshape(2, 100)
    assert pair[0].call(_read, first)[2] == 0
    assert pair[0].call(_read, second)[2] > 0


def _errors(node):
    messages = []
    for array in _table(node), np.zeros(SHAPE):
        for index in [SHAPE[0]], np.ones(3), (np.arange(9), np.arange(10)), np.ones(7, bool):
            with pytest.raises(IndexError) as load:
                array[index]
            with pytest.raises(IndexError) as store:
                array[index] = 0
            messages.append((str(load.value), str(store.value)))
        with pytest.raises(ValueError, match="cannot delete"):
            del array[[1]]
    return messages[:4] == messages[4:]


def test_invalid_indices_raise_the_errors_of_numpy(pair):
    assert pair[0].call(_errors)


def _interrupt(node):
    table = _table(node)
    interrupting = mock.patch.object(indices, "select", side_effect=KeyboardInterrupt)
    with interrupting, pytest.raises(KeyboardInterrupt):
        table[[1, 2]] = -1
    return table[1:3, 0].tolist()


def test_an_interrupt_during_an_announcement_is_raised_before_the_store(pair):
    assert pair[0].call(_interrupt) == [1, 2]


def _run_out_of_memory(node):
    with mock.patch.object(indices, "select", side_effect=MemoryError):
        return _table(node)[[1, 2], 0].tolist()


def test_a_subscript_works_if_its_announcement_lacks_memory(pair):
    assert pair[0].call(_run_out_of_memory) == [1, 2]


def test_the_switch_turns_announcements_off(monkeypatch):
    monkeypatch.setenv("DSM_ANNOUNCE", "off")
    with Cluster(nodes=2) as cluster:
        cluster.workers[1].call(_fill)
        assert cluster.workers[0].call(_read, _rows(50))[2] == 0


def test_an_invalid_switch_is_refused(monkeypatch):
    monkeypatch.setenv("DSM_ANNOUNCE", "maybe")
    with pytest.raises(UsageError, match="DSM_ANNOUNCE"), Cluster(nodes=1):
        pass


def test_pages_of_a_stopped_node_time_out_as_usual(monkeypatch):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", "1")
    with Cluster(nodes=2) as cluster:
        reader, writer = cluster.workers
        writer.call(_fill)
        reader.call(_read, _rows(1))
        writer.kill(signal.SIGSTOP)
        try:
            with pytest.raises(PageTimeoutError, match="table"):
                reader.call(_read, _rows(300))
        finally:
            writer.kill(signal.SIGCONT)
        reader.call(_read, _rows(300))


def _train(node, consistency, threads):
    """In each step, every thread updates its own random rows, which share pages."""
    table = node.array(consistency, (30_000, 33), "i4", consistency=consistency)
    expected, random = np.zeros(len(table), "i4"), np.random.default_rng(0)

    def update(rows):
        table[rows] += 1

    with ThreadPoolExecutor(threads) as pool:
        for _ in range(6):
            batches = random.choice(len(table), (node.size, threads, 40), replace=False)
            expected[batches] += 1
            list(pool.map(update, batches[node.rank]))
            node.barrier()
    return (table == expected[:, None]).all()


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize(("nodes", "workers", "threads"), [(2, 1, 3), (3, 2, 1), (4, 1, 2)])
def test_concurrent_updates_of_random_rows_are_exact(consistency, nodes, workers, threads):
    with Cluster(nodes=nodes, workers=workers) as cluster:
        assert all(cluster.all(_train, consistency, threads))
        assert any(counts[2] for counts in cluster.all(_counts))


def _update_large_table(node):
    """Update so many rows that the worker uses guard regions.  Return whether all loads were exact."""
    table = node.array("large", (40_000, 512))
    expected, random, is_exact = np.zeros(len(table)), np.random.default_rng(0), True
    for _ in range(8):
        batches = random.choice(len(table), (node.size, 2, 3000), replace=False)
        written, read = batches[node.rank]
        table[written, 0] += 1
        is_exact &= (table[read, 0] == expected[read]).all()
        expected[batches[:, 0]] += 1
        node.barrier()
    return is_exact


def test_pages_whose_guards_change_in_batches_are_never_stale():
    with Cluster(nodes=2, workers=2) as cluster:
        assert all(cluster.all(_update_large_table))


def _list_announcements(node, rows):
    table = _table(node)
    with mock.patch.object(indices, "_announce") as announce:
        for _ in range(2):
            announce.reset_mock()
            table[rows] += table[rows]
    return [call.args[2] for call in announce.call_args_list]


def test_an_update_asks_for_write_access_only_once_before_its_store(pair):
    assert pair[0].call(_list_announcements, _rows(50)) == [True, False, True]


def _gather_densely(node):
    column, before = _table(node)[:, 0], _counts(node)
    rows = np.random.default_rng(0).integers(0, SHAPE[0], 50 * SHAPE[0])
    assert (column[rows] == rows).all()
    return (_counts(node) - before)[2]


def test_a_sample_of_a_dense_index_is_announced(pair):
    assert pair[0].call(_gather_densely) > SHAPE[0] // 2  # on a busy machine, a thread may stop waiting
