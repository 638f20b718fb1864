"""`release` arrays in real clusters switch from one writer to multiple writers when they need to."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import dsm
from dsm.base.limits import OS_PAGE_BYTES
from dsm.base.settings import settings
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.companies import kill_node
from helpers.waiting import wait_until

PAGES, ITEMS = 64, OS_PAGE_BYTES // 8


def table(node, name="table", **options):
    return node.array(name, (PAGES, ITEMS), "i8", consistency="release", **options)


def write(node, rows, column, value, name="table", options=None):
    table(node, name, **options or {})[rows, column] = value


def read(node, rows, column):
    return table(node)[rows, column].tolist()


def pin(node):
    with node.pin(table(node)[0], write=False):
        pass


def writers(node, name, page=-1):
    rows = node.page_table(node.open(name)[page])
    return int(np.count_nonzero(rows["permissions"] == "rw-"))


def has_switched(first, second, name="table", **options):
    """Return whether two nodes can write to the last page at the same time."""
    for column, worker in enumerate((first, second, first)):
        worker.call(write, -1, -1 - column, 1, name, options)
    return first.call(writers, name) == 2


def barrier(node):
    node.barrier()


def destroy(node, name="table"):
    node.destroy(name)


@pytest.fixture
def pair(two):
    yield two.workers
    two.workers[0].call(destroy)


def pass_around(node, rounds):
    for turn in range(rounds):
        if turn % node.size == node.rank:
            table(node)[:] += 1
        node.barrier()
    for _ in range(rounds * 5):
        with node.lock("table"):
            for page in range(0, PAGES, 2):
                table(node)[page] += 1
    node.barrier()
    return int(table(node)[0, 0])


def test_pages_that_move_with_barriers_and_locks_keep_a_single_writer(two, pair):
    assert two.all(pass_around, 6) == [66, 66]
    assert not has_switched(*pair)


def test_false_sharing_switches_the_array(two, pair):
    def has_shared_enough():
        for column, worker in enumerate(pair):
            for page in np.random.default_rng(column).permutation(PAGES - 1).tolist():
                worker.call(write, page, column, column + 1)
        return has_switched(*pair)

    wait_until(has_shared_enough)
    two.all(barrier)
    assert two.all(read, slice(-1), slice(2)) == [[[1, 2]] * (PAGES - 1)] * 2


def create_rows(node, rows):
    array = node.array("table", (rows, ITEMS), "i8", consistency="release")
    if node.rank == 1:
        array[:] = 1
    node.barrier()


def add_to_rows(node, rows, is_fancy=True):
    array = node.open("table")
    for index in [rows.tolist()] if is_fancy else rows.tolist():  # unlike an array, a list always moves pages
        array[index, node.rank] += 1


def switches_after(two, steps, is_fancy=True):
    """Add to each worker's rows in each step, and return whether the array then has multiple writers."""
    two.all(create_rows, 40_000)
    for step in steps:
        for worker, rows in zip(two.workers, step, strict=False):
            worker.call(add_to_rows, rows, is_fancy)
        two.all(barrier)
    return has_several_writers(two)


def has_several_writers(two):
    for worker in (*two.workers, two.workers[0]):
        worker.call(add_to_rows, np.array([-1]))
    return two.workers[0].call(writers, "table") == 2


@pytest.mark.skipif(not settings.fast_path, reason="only the fast path serves announcements")
@pytest.mark.parametrize(("workers", "shared", "switches"), [(1, 0, False), (2, 100, False), (2, 1000, True)])
def test_fancy_indices_switch_the_array_only_if_most_pages_conflict(two, pair, workers, shared, switches):
    random = np.random.default_rng(0)
    steps = [random.choice(19_000, (workers, 1000), replace=False) * 2 for _ in range(3)]
    for step in steps:
        step[1:, :shared] = step[0, :shared]
    assert switches_after(two, steps) == switches


def add_while_python_runs(node, rows):
    """Each call of `statistics` makes the manager's engine adopt the open requests."""
    with ThreadPoolExecutor(1) as pool:
        before = node.statistics().pages_announced
        added = pool.submit(add_to_rows, node, rows)
        wait_until(lambda: node.statistics().pages_announced > before)
        added.result()


@pytest.mark.skipif(not settings.fast_path, reason="only the fast path serves announcements")
def test_announced_pages_keep_the_single_writer_if_the_engine_receives_them(two, pair):
    two.all(create_rows, 40_000)
    pair[0].call(add_while_python_runs, np.random.default_rng(0).choice(19_000, 3000, replace=False) * 2)
    two.all(barrier)
    assert not has_several_writers(two)


def test_scattered_write_faults_switch_the_array(two, pair):
    rows = np.random.default_rng(0).choice(19_000, 1000, replace=False) * 2
    assert switches_after(two, [[rows]], is_fancy=False)


@pytest.mark.skipif(not settings.fast_path, reason="only the fast path marks its guesses")
def test_a_walk_down_a_column_keeps_the_single_writer(two, pair):
    assert not switches_after(two, [[np.arange(0, 39_000, 40)]], is_fancy=False)


def fill_column(node, rows):
    array = node.array("table", (1000, ITEMS), "i8", consistency="release")
    for row in rows:
        array[row, node.rank] = 1


def may_write(node, pages):
    return all(writers(node, "table", page) == 1 for page in pages)


#: Pages within the last window of a scan over the first 300.
WINDOW_PAGES = [470, 310, 440, 345, 495, 400]


@pytest.mark.skipif(not settings.fast_path, reason="only the fast path inspects pages")
@pytest.mark.parametrize(
    ("offsets", "switches"), [([], False), ([-1, 0], False), ([0, 1], False), ([-1, 0, 1], True)]
)
def test_new_pages_from_read_ahead_conflict_only_inside_written_runs(two, pair, offsets, switches):
    pair[0].call(fill_column, [*range(300), *(page + offset for page in WINDOW_PAGES for offset in offsets)])
    assert pair[0].call(may_write, WINDOW_PAGES)
    pair[1].call(fill_column, WINDOW_PAGES)
    assert has_several_writers(two) == switches


def synchronize(node, times):
    for _ in range(times):
        node.atomic("intervals").fetch_add(1)


def test_new_pages_do_not_conflict_when_their_stamp_repeats(two, pair):
    pair[0].call(fill_column, range(500))
    pair[0].call(synchronize, 127)
    pair[1].call(fill_column, WINDOW_PAGES)
    assert not has_several_writers(two)


def test_a_pin_switches_the_array(pair):
    pair[1].call(pin)
    assert has_switched(*pair)


def pin_and_write(node):
    with node.pin(table(node)) as pinned:
        pinned[:, node.rank] = node.rank + 1
    node.barrier()
    return read(node, slice(None), slice(node.size))


def test_all_nodes_can_ask_for_the_switch_at_once(cluster):
    expected = [list(range(1, len(cluster.workers) + 1))] * PAGES
    assert cluster.all(pin_and_write) == [expected] * len(cluster.workers)


@pytest.mark.parametrize("options", [{"home": 0}, {"home": "block"}])
def test_an_explicit_home_starts_with_multiple_writers(pair, options):
    assert has_switched(*pair, **options)


@pytest.mark.parametrize("way", ["variable", "replicas", "spill"])
def test_some_clusters_start_with_multiple_writers(way, monkeypatch, tmp_path):
    if way == "variable":
        monkeypatch.setenv("DSM_SINGLE_WRITER", "off")
    with Cluster(2, **{"replicas": {"replicas": 1}, "spill": {"spill": tmp_path}}.get(way, {})) as cluster:
        assert has_switched(*cluster.workers)


def homes(node):
    return node.home_of(table(node)).tolist()


def test_the_switch_keeps_the_homes_that_users_see(pair):
    pair[0].call(write, 0, 0, 1)
    pair[1].call(write, 40, 0, 1)
    pair[0].call(read, 40, 0)
    expected = [0, *[-1] * 39, 1, *[-1] * 23]
    assert pair[0].call(homes) == expected
    pair[0].call(pin)
    assert pair[0].call(homes) == expected


def release(node):
    node.release()


def acquire(node):
    node.acquire()


@pytest.mark.parametrize("mesh", ["64", "1"], ids=["mesh", "sparse"])
def test_a_node_that_joins_later_uses_the_same_protocol(mesh, monkeypatch):
    monkeypatch.setenv("DSM_MESH_NODES", mesh)
    with Cluster(nodes=3) as cluster:
        _, first, second = cluster.workers
        first.call(write, slice(None), 0, 5)
        second.call(read, slice(None), 0)
        second.call(pin)
        cluster.workers.append(late := Worker(cluster.add_node().socket, 0, 3, None))
        late.wait_attached()
        assert has_switched(first, late)
        late.call(write, slice(None), 1, 6)
        late.call(release)
        second.call(acquire)
        assert second.call(read, slice(None), slice(2)) == [[5, 6]] * PAGES


def is_switching(node):
    """Return whether a page that only node 0 has does not arrive."""
    try:
        read(node, int(np.flatnonzero(node.page_table(table(node), "here")["state"] == "INVALID")[0]), 0)
    except dsm.PageTimeoutError:
        return True
    return False


@pytest.fixture
def stalled(monkeypatch):
    """Three nodes, of which the last is stopped, so that the switch cannot finish its first step."""
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", "0.5")
    with Cluster(nodes=3) as cluster:
        cluster.workers[0].call(write, slice(None), 0, 5)
        cluster.workers[2].call(write, 9, 0, 6)
        os.kill(cluster.managers[2].pid, signal.SIGSTOP)
        with pytest.raises(dsm.PageTimeoutError):
            cluster.workers[1].call(pin)
        assert cluster.workers[1].call(is_switching)
        yield cluster


def test_a_stopped_node_delays_the_switch_but_loses_nothing(stalled):
    assert stalled.workers[0].call(read, 0, 0) == 5
    os.kill(stalled.managers[2].pid, signal.SIGCONT)
    wait_until(lambda: not stalled.workers[1].call(is_switching))
    assert stalled.workers[1].call(read, slice(8, 10), 0) == [5, 6]
    assert has_switched(*stalled.workers[:2])


def test_the_switch_continues_when_a_node_dies(stalled):
    kill_node(stalled, 2)
    wait_until(lambda: not stalled.workers[1].call(is_switching))
    assert stalled.workers[1].call(read, 8, 0) == 5
    assert has_switched(*stalled.workers[:2])
    with pytest.raises(dsm.PageLostError):
        stalled.workers[1].call(read, 9, 0)


def test_an_array_can_be_destroyed_during_the_switch(stalled):
    destroyed = stalled.workers[0].start(destroy)
    os.kill(stalled.managers[2].pid, signal.SIGCONT)
    destroyed.result()
    stalled.workers[2].call(pin)
    assert has_switched(*stalled.workers[1:])
