"""Loading and saving files that exceed the memory limit."""

import os

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster
from helpers.file_programs import (
    MODELS,
    load_array,
    modify_without_copy,
    negate_array,
    save_array,
)
from helpers.matrix import IS_LARGE

pytestmark = pytest.mark.skipif(not IS_LARGE, reason="`make large` runs this test")


@pytest.fixture
def path(tmp_path):
    return str(tmp_path / "a.npy")


def _sum(node, name):
    node.acquire()
    return int(node.open(name).sum())


def _destroy(node, name):
    node.destroy(name)


@pytest.mark.parametrize("spills", [False, True])
def test_a_file_above_the_memory_limit_is_scanned_changed_and_saved(path, spills):
    values, index = np.arange(5 << 20), np.s_[:: 1 << 19]
    np.save(path, values)
    with Cluster(nodes=2, memory="16M", spill=os.path.dirname(path) if spills else None) as cluster:
        first, second = cluster.workers
        for options in MODELS[4:] if spills else MODELS[:4]:
            first.call(load_array, path, options)
            assert first.call(_sum, path) == values.sum()
            second.call(negate_array, path, index)
            values[index] *= -1
            assert second.call(_sum, path) == values.sum()
            second.call(save_array, path)
            assert np.array_equal(np.load(path), values)
            first.call(_destroy, path)


def test_dropped_pages_are_not_read_from_a_modified_file(path):
    np.save(path, np.arange(3 << 20))
    with Cluster(nodes=1, memory="16M") as cluster:
        cluster.workers[0].call(load_array, path)
        cluster.workers[0].call(_sum, path)
        modify_without_copy(path)
        with pytest.raises(dsm.ClosedError, match="is modified"):
            cluster.workers[0].call(_sum, path)
