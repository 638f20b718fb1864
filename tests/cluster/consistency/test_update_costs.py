"""What the update protocol costs before a program's steps repeat: loading, task queues and sparse updates."""

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.testing import Cluster
from helpers.waiting import wait_until

PAGE_ITEMS = 512
#: One row in each of 300 pages of a table with short rows.
TABLE, ROWS = (40_000, 64), np.arange(300) * 128


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=4) as cluster:
        yield cluster


def _loaded(node, name, pages):
    array = node.array(name, pages * PAGE_ITEMS, consistency="release")
    if node.rank == 0:
        array[:] = 1
    node.barrier()
    return array


def _scan_in_turns(node):
    """Return the pages that this node must fetch after the others have scanned their parts."""
    array = _loaded(node, "input", 16384)
    for rank in range(node.size):
        assert node.rank != rank or array[node.part(len(array))].all()
        node.barrier()
    before = node.statistics().pages_in
    assert node.rank or array.all()
    return node.statistics().pages_in - before


def test_a_loaded_array_moves_to_the_nodes_that_scan_it(cluster):
    assert cluster.all(_scan_in_turns)[0] >= 16384 / 2


def _read_table_in_turns(node):
    table = _loaded(node, "constants", 8192)
    before = node.statistics().pages_in
    for part in np.split(table, 8):
        for rank in 1, 0:
            assert node.rank != rank or part.all()
            node.barrier()
    return node.statistics().pages_in - before


def test_a_loader_that_reads_its_table_again_keeps_the_rest_of_it(cluster):
    assert cluster.all(_read_table_in_turns)[0] <= 8192 // 3


def _fill_rows_as_tasks(node, tasks):
    results, counter = node.array("results", (tasks, 100), consistency="release"), node.atomic("next")
    before = node.statistics().faults
    while (task := counter.fetch_add(1)) < tasks:
        results[task] = task
    faults = node.statistics().faults - before
    node.barrier()
    assert (results[:, -1] == np.arange(tasks)).all()
    return faults


def test_workers_that_fill_an_array_together_do_not_fault_on_each_page(cluster):
    tasks = 5000
    assert max(cluster.all(_fill_rows_as_tasks, tasks)) <= 0.75 * tasks * 100 / PAGE_ITEMS


def _read_changing_column(node, rows, steps):
    """Return how often this worker's access changes after the first step."""
    grid = node.array("grid", (rows, 8 * PAGE_ITEMS), consistency="release")
    counts = []
    for step in range(1, steps):
        if node.rank == 0:
            grid[:, 0] = step
        node.barrier()
        assert node.rank != 1 or (grid[:, 0] == step).all()
        node.barrier()
        counts.append(node.statistics().mprotects)
    return counts[-1] - counts[0]


def test_a_column_that_is_read_in_each_step_stays_mapped(cluster):
    assert cluster.all(_read_changing_column, 500, 20)[1] < 100


# -- a load that repeats a remote one ------------------------------------------------------------------------

needs_fast_path = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")


def _table(node, name):
    return node.array(name, TABLE, consistency="release")


def _fill_table(node, name):
    _table(node, name)[:] = 1
    node.release()


def _double_rows(node, name):
    table, before = _table(node, name), node.statistics().rows_remote
    table[ROWS] += table[ROWS]
    return node.statistics().rows_remote - before


def _least(node, name):
    return _table(node, name)[ROWS].min()


@needs_fast_path
def test_an_update_that_reads_its_rows_twice_loads_them_once(cluster):
    owner, user = cluster.workers[1], cluster.workers[2]
    owner.call(_fill_table, "twice")
    counts = [user.call(_double_rows, "twice") for _ in range(2)]  # a stray message prevents the reuse
    assert min(counts) == 2 * len(ROWS) and owner.call(_least, "twice") == 4


def _change_between_loads(node, name, change):
    """Rank 2 loads rows twice in one update.  Returns its second result."""
    table, seen = _table(node, name), []

    def change_and_load():
        change(node, table)
        seen.append(table[ROWS].min())
        return 0

    node.barrier()
    if node.rank == 2:
        table[ROWS] += change_and_load()
    else:
        change(node, table)
    return seen


def _owner_stores(node, table):
    node.barrier()
    if node.rank == 1:
        table[ROWS] = 5
    node.barrier()


def _user_stores(node, table):
    if node.rank == 2:
        table[ROWS] = 5


def _user_adds(node, table):
    if node.rank == 2:
        node.add_at(table, ROWS, 4)


@pytest.mark.parametrize("change", [_owner_stores, _user_stores, _user_adds])
def test_a_repeated_load_sees_the_writes_in_between(cluster, change):
    cluster.workers[1].call(_fill_table, change.__name__)
    assert cluster.all(_change_between_loads, change.__name__, change)[2] == [5]


def _write_and_hold_a_lock(node):
    """Rank 0 races on purpose: it sees a change that rank 1 has not released."""
    array, seen = _loaded(node, "before a lock", 1), node.atomic("seen", relaxed=True)
    assert node.rank != 0 or array[0] == 1
    node.barrier()
    if node.rank == 1:
        array[0] = 2
        with node.lock("a"), node.lock("b"), node.lock("c"):  # Python may get a call before the fast path
            wait_until(seen.load)
    elif node.rank == 0:
        wait_until(lambda: array[0] == 2)
        seen.store(1)
    node.barrier()


@pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")
def test_changes_from_before_a_lock_travel_without_waiting_for_its_release(cluster):
    cluster.all(_write_and_hold_a_lock)


def _read_mostly_zeros(node, items):
    """Rank 1 fetches pages that it has never had.  Returns the bytes that its node has received."""
    array = node.array(f"zeros {items}", 200 * PAGE_ITEMS, consistency="release")
    expected = np.zeros(len(array))
    expected[items] = 7
    if node.rank == 0:
        array[:] = expected
    node.barrier()
    before = node.statistics().message_bytes_in
    assert node.rank != 1 or (array[:] == expected).all()
    node.barrier()
    return node.statistics().message_bytes_in - before


@pytest.mark.parametrize(
    "items", [[], [0], [14 * PAGE_ITEMS], [15 * PAGE_ITEMS - 1, 50 * PAGE_ITEMS + 3], [-1]], ids=str
)
def test_the_zeros_around_a_page_s_data_are_not_sent(cluster, items):
    assert cluster.all(_read_mostly_zeros, items)[1] < 5 * 4096
