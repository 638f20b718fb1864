"""Small arrays that share arenas behave like any others."""

import os
import pickle
import resource
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm.base.limits import MAX_PACKED_BYTES, OS_PAGE_BYTES, UNPACKED_REGIONS
from dsm.testing import Cluster
from helpers.waiting import wait_until

MODELS = ("sequential", "release")


def use_up_unpacked(node, models=MODELS):
    for consistency in models:
        for _ in range(UNPACKED_REGIONS):
            node.region(None, 1, consistency=consistency)
    node.array("resident", 1, consistency="sequential")  # keeps the arena of the smallest bins


@pytest.fixture(scope="module")
def packing():
    with Cluster(nodes=2) as cluster:
        for process in (*cluster.managers, *cluster.workers):
            resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (1024, 1024))
        cluster.workers[0].call(use_up_unpacked)
        yield cluster


def count_maps(pid):
    return Path(f"/proc/{pid}/maps").read_text().count("dsm-wanted")


def use_many(node, count):
    arrays = [node.array(f"many {number}", 1 + number % 1000) for number in range(count)]
    for number in range(node.rank, count, node.size):
        arrays[number][:] = number
    node.barrier()
    if not (child := os.fork()):
        os._exit(not all((array == number).all() for number, array in enumerate(arrays)))
    assert os.waitpid(child, 0)[1] == 0
    assert len(node.arrays()) == count + 1


def destroy_many(node, count):
    for number in range(node.rank, count, node.size):
        node.destroy(f"many {number}")


def test_many_arrays_share_a_few_files_which_are_freed_with_them(packing):
    count = 100_000 if os.environ.get("DSM_TEST_LARGE") else 1500
    manager = packing.managers[1].pid
    before = count_maps(manager)
    packing.all(use_many, count, timeout=300)
    assert count_maps(manager) - before < 20
    packing.all(destroy_many, count, timeout=300)
    wait_until(lambda: count_maps(manager) == before)


def destroy_between_neighbours(node, consistency):
    left, middle, right = (node.array(name, 100, fill=1, consistency=consistency) for name in "lmr")
    assert node.region("m")._arena and middle.sum() == 100
    node.barrier()
    if node.rank == 0:
        node.destroy(middle[100:])
    node.barrier()
    assert left.sum() + right.sum() == 200
    uses = (np.sum, lambda a: a.fill(2), lambda a: node.take(a, [1]), lambda a: node.add_at(a, [1], 1))
    for use in uses:
        with pytest.raises(dsm.ClosedError, match="region 'm'"):
            use(middle)
            node.check()
    node.barrier()
    node.destroy("lr"[node.rank])


@pytest.mark.parametrize("consistency", MODELS)
def test_destroying_an_array_closes_only_its_own_pages(packing, consistency):
    packing.all(destroy_between_neighbours, consistency)


def reuse_bins(node, consistency):
    stale, addresses = None, []
    while len(addresses) - len(set(addresses)) < 6:
        fill = len(addresses) % 2
        array = node.array("reused", 500, fill=fill, consistency=consistency)
        assert (array == fill).all()
        addresses.append(array.ctypes.data)
        stale = array if stale is None and node.rank == 1 else stale
        node.barrier()
        array[node.rank :: 2] = 9
        del array
        node.barrier()
        if node.rank == 0:
            node.destroy("reused")
        node.barrier()
    assert addresses.count(addresses[0]) == 1


@pytest.mark.parametrize("consistency", MODELS)
def test_a_bin_is_filled_again_and_never_reused_under_a_stale_view(packing, consistency):
    packing.all(reuse_bins, consistency)


def use_features(node, nbytes, path):
    values = np.arange(nbytes).astype("u1")
    first, array = (node.from_array(None, values, consistency="release") for _ in range(2))
    pages = -(-nbytes // OS_PAGE_BYTES)
    assert np.array_equal(pickle.loads(pickle.dumps(dsm.ref(array[::-2]))).array(), values[::-2])
    assert node.page_table(array, "here")["page"].tolist() == list(range(pages))
    assert len(node.home_of(array)) == node.rehome(array) == pages
    with node.pin(array):
        array += 1
    node.save(path, array)
    assert np.array_equal(np.load(path), values + 1) and np.array_equal(first, values)
    node.destroy(first)
    node.destroy(array)


@pytest.mark.parametrize("nbytes", [0, 1, 4096, 10_000, MAX_PACKED_BYTES])
def test_calls_refer_to_the_pages_of_their_own_array(packing, nbytes, tmp_path):
    packing.workers[1].call(use_features, nbytes, tmp_path / "a.npy")


def fill_new(node, name):
    return node.array(name, 100, fill=3, consistency="sequential").sum()


def live_nodes(node):
    return node.nodes


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_dead_node_spoils_neither_new_arrays_nor_replicated_ones(replicas):
    with Cluster(nodes=3, replicas=replicas) as cluster:
        survivor = cluster.workers[0]
        survivor.call(use_up_unpacked, ["sequential"])
        cluster.workers[2].call(fill_new, "old")
        cluster.managers[2].process.kill()
        wait_until(lambda: survivor.call(live_nodes) == (0, 1))
        assert survivor.call(fill_new, "new") == 300
        assert not replicas or survivor.call(fill_new, "old") == 300


def attach_elsewhere(node, address):
    stale = node.open("old")
    node.destroy("old")
    node.close()
    os.environ["DSM_NODE"] = address
    other = dsm.attach()
    with pytest.raises(dsm.AddressRangeError, match="view of region 'old'"):
        other.open("resident")
    del stale
    return other.open("resident")[0]


def test_an_arena_is_not_mapped_under_a_stale_view_that_its_node_does_not_guard():
    with Cluster(nodes=2) as cluster:
        worker = cluster.workers[1]
        worker.call(use_up_unpacked, ["sequential"])
        worker.call(fill_new, "old")
        assert worker.call(attach_elsewhere, cluster.managers[0].socket) == 0


def is_packed(node, options):
    region = node.region(None, 1, **options)
    region.destroy()
    return region._arena is not None


@pytest.mark.parametrize(
    "options",
    [{"writer": 0}, {"home": "block"}, {"consistency": "release", "home": 0}],
)
def test_an_array_is_not_packed_if_that_would_break_a_promise(packing, options):
    assert not packing.workers[0].call(is_packed, options)
