"""Nodes on one host copy long runs of pages from each other's frames."""

import numpy as np
import pytest

from dsm.errors import UsageError
from dsm.manager.storage.frames import RECLAIM_BYTES
from dsm.system.processes import proc
from dsm.testing import Cluster
from helpers.waiting import wait_until

pytestmark = pytest.mark.usefixtures("home_based")

ITEMS = 1 << 20


def _add(node, name, items, turn, options):
    """Check what the earlier turns wrote, and add to it; return the number of pages copied directly."""
    before = node.statistics().pages_direct
    array = node.array(name, items, "i8", **options)
    with node.lock("turn"):
        node.prefetch(array, write=True)
        sample = array[::61]
        assert np.array_equal(sample, turn * np.arange(len(sample)))
        sample += np.arange(len(sample))
    return node.statistics().pages_direct - before


def _destroy(node, name):
    node.destroy(name)


def take_turns(cluster, name, items=ITEMS, **options):
    return sum(cluster.workers[turn % 2].call(_add, name, items, turn, options) for turn in range(4))


def frame_files(manager):
    return {name for name in proc.descriptors(manager.pid) if "dsm-frames" in name}


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_pages_are_copied_directly_and_their_files_are_closed_with_the_array(two, consistency):
    before = [frame_files(manager) for manager in two.managers]
    assert take_turns(two, consistency, consistency=consistency, home=0) > 0
    two.workers[0].call(_destroy, consistency)
    wait_until(lambda: [frame_files(manager) for manager in two.managers] == before)


def test_values_survive_when_the_lender_frees_memory(two):
    assert take_turns(two, "large", RECLAIM_BYTES // 8 + ITEMS) > 0


def test_bounded_arrays_use_tcp(two):
    assert take_turns(two, "bounded", consistency="bounded", max_staleness=0.1) == 0


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_the_switch_sends_everything_through_tcp(consistency):
    with Cluster(2, direct_copy=False) as cluster:
        assert take_turns(cluster, "a", consistency=consistency, home=0) == 0


def test_an_invalid_switch_is_refused(monkeypatch):
    monkeypatch.setenv("DSM_DIRECT_COPY", "maybe")
    with pytest.raises(UsageError, match="DSM_DIRECT_COPY is 'maybe'; it must be on or off"):
        Cluster(1)
