"""Every call that takes an array's values refuses masked ones."""

from collections import deque

import numpy as np
import pytest

import dsm
from dsm.base.masks import unmasked_array
from dsm.client.lease import contiguous
from dsm.testing import Cluster

MASKED = np.ma.masked_equal([1.0, -999.0, 3.0], -999.0)


def _put(node, array, path):
    target = node.new_object(3, "f8")
    node.put(target.handle(), array).result()


CALLS = {
    "from_array": lambda node, array, path: node.from_array(None, array),
    "save": lambda node, array, path: node.save(path, array),
    "fill": lambda node, array, path: node.array(None, 2, fill=array[1]),
    "lease": lambda node, array, path: node.lease("4K", "60s").set(array),
    "server lease": lambda node, array, path: contiguous(array),
    "page": lambda node, array, path: node.transact(
        lambda t: t.write(node.pages("p", count=1, page_length=24), 0, array)
    ),
    "wrap_object": lambda node, array, path: node.wrap_object(array),
    "pack_object": lambda node, array, path: node.pack_object({"rows": [array, array]}),
    "put": _put,
}


class LazyVariable:
    def __array__(self, dtype=None, copy=None):
        return MASKED


@pytest.fixture(scope="module")
def worker():
    with Cluster(nodes=1) as cluster:
        yield cluster.workers[0]


def _call(node, name, mask, path):
    CALLS[name](node, np.ma.masked_array(MASKED.data, mask), path)


@pytest.mark.parametrize("name", CALLS)
def test_a_call_refuses_a_masked_array_only_if_a_value_is_masked(worker, tmp_path, name):
    with pytest.raises(dsm.UsageError, match=r"masked values.*filled"):
        worker.call(_call, name, MASKED.mask, tmp_path / "a.npy")
    assert not list(tmp_path.iterdir())
    worker.call(_call, name, False, tmp_path / "a.npy")


@pytest.mark.parametrize(
    "value",
    [
        [([1, 2, 3], MASKED)],
        deque([MASKED]),
        [1, np.ma.masked],
        np.ma.array([(1, 2)], "i4,i4", mask=[(0, 1)]),
        LazyVariable(),
    ],
    ids=["nested", "deque", "constant", "field", "converted"],
)
def test_indirect_masks_are_found(value):
    with pytest.raises(dsm.UsageError, match="masked values"):
        unmasked_array(value, "share it")


@pytest.mark.parametrize(
    "value",
    [MASKED[::2], np.ma.array([(1, 2)], "i4,i4"), np.rec.array([(1, 1)], names="mask,filled")],
    ids=["nothing masked", "no field masked", "a field named mask"],
)
def test_other_values_become_plain_arrays(value):
    assert type(unmasked_array(value, "share it")) is np.ndarray
