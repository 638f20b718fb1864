"""Every kind of shared memory looks like an ordinary array to libraries, and can be sent to a pool."""

import copy
import pickle
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pytest

import dsm


@pytest.fixture
def node(monkeypatch):
    monkeypatch.delenv("DSM_NODE", raising=False)
    with dsm.attach() as node:
        yield node


@pytest.fixture
def arrays(node):
    return [
        node.array(None, 6),
        node.region("region", 4096).array(6, offset=64),
        node.heap("heap").array(6),
        node.lease("4K", "60s").array(6, "f8"),
        dsm.ref(node.array(None, 100)[10:16]).array(),
    ]


def test_an_array_is_the_base_of_its_views(arrays):
    for array in arrays:
        assert type(array) is np.ndarray
        assert array[1:][::2].base is array
        assert (array.base.shape, array.base.dtype) == (array.shape, array.dtype)
        assert not np.shares_memory(copy.deepcopy(array), array)


def test_scipy_sparse_does_not_copy(node, arrays):
    sparse = pytest.importorskip("scipy.sparse")
    indices = node.from_array(None, np.arange(6, dtype="i4"))
    for data in arrays:
        matrix = sparse.csr_array((data, indices, np.arange(7, dtype="i4")))
        for each in (matrix, pickle.loads(ForkingPickler.dumps(matrix))):
            assert np.shares_memory(each.data, data)
            assert np.shares_memory(each.indices, indices)


def test_sending_memory_that_no_longer_exists_fails_in_the_sender(node):
    region, heap, lease = node.region("region", 4096), node.heap("heap"), node.lease("4K", "60s")
    region.destroy()
    heap.destroy()
    lease.release()
    for what, error in ((region, dsm.ClosedError), (heap, dsm.ClosedError), (lease, dsm.LeaseExpiredError)):
        with pytest.raises(error):
            ForkingPickler.dumps(what)


def test_a_region_cannot_be_opened_in_another_cluster(node):
    sent = pickle.dumps(node.region("region", 4096))
    node.close()
    with dsm.attach() as other:
        other.region("unrelated", 4096)
        with pytest.raises(dsm.UsageError, match="cluster"):
            pickle.loads(sent)


def test_heaps_blocks_regions_and_leases_are_pool_arguments(run):
    run("""
        import concurrent.futures, multiprocessing
        from operator import methodcaller

        node = dsm.attach()
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            block = pool.submit(methodcaller("alloc", 8), node.heap("heap")).result()
            for memory in (block, node.region("region", 4096), node.lease("4K", "60s")):
                pool.submit(methodcaller("array", 8, "u1"), memory).result()[0] = 7
                assert memory.buffer[0] == 7
    """)
