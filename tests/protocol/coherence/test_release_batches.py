"""A node evicts and releases dirty pages in batches, and neither blocks the other."""

import numpy as np
import pytest
from msgspec.structs import replace

from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import (
    Evicted,
    Flag,
    Kind,
    LowerRuns,
    Message,
    Released,
    Send,
    SendDiff,
    Wake,
)
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.intervals import Interval


class DirtyNode:
    """Node 0, which has written six pages of node 1 and flushes two at a time."""

    def __init__(self):
        self.engine = Engine(0)
        self.engine.fence.limit_diffs(2 * 4096)
        self.engine.add_region(
            RegionInfo(1, RegionOptions(6 * 4096, consistency="release", home=1), 0, (0, 1))
        )
        self.states = self.engine.regions[1].table.states
        self.diffs, self.others = [], []
        self.engine.prefetch(1, 0, 6, True, 1, 0)
        self.perform()

    def perform(self):
        engine = self.engine
        while engine.effects:
            match effect := engine.effects.pop(0):
                case Send(message=get):
                    engine.message(replace(get, kind=Kind.GRANT, flags=get.flags | Flag.FRESH, value=2), 0)
                case LowerRuns():
                    engine.lowered(effect.token, 0)
                case SendDiff():
                    self.diffs.append(effect)
                    engine.diffed(1, effect.request, effect.runs, [(effect.runs, b"")], 0)
                case _:
                    self.others.append(effect)

    def store(self):
        """Acknowledge the only diff in flight, and return its pages as (page, count)."""
        self.perform()
        (diff,), self.diffs = self.diffs, []
        ((page, count),) = diff.runs.tolist()
        self.engine.message(Message(Kind.DIFFED, 1, page, count, diff.request, 0, 0, count), 0)
        self.perform()
        return page, count

    def acquire(self, page, count=1):
        self.engine.fence.log.learn([Interval(1, 1, {1: np.array([[page, count]])})])
        self.engine.fence.acquire(1, (0, 1), 0)


@pytest.fixture
def node():
    return DirtyNode()


def test_evictions_flush_one_batch_at_a_time(node):
    node.engine.evict(1, 0, 4, True, 7, 0)
    node.engine.evict(1, 4, 2, True, 8, 0)
    assert [node.store(), node.store()] == [(0, 2), (2, 2)]
    assert Evicted(7) in node.others and Evicted(8) not in node.others
    assert node.store() == (4, 2)
    assert Evicted(8) in node.others and not node.states.any()


def test_a_release_flushes_one_batch_at_a_time(node):
    node.engine.fence.release(1, 0)
    assert [node.store() for _ in range(3)] == [(0, 2), (2, 2), (4, 2)]
    assert node.others[-1] == Released(1, (1,))


def test_a_paused_release_holds_back_its_next_batch(node):
    fence = node.engine.fence
    fence.pause_rounds(True)
    fence.release(1, 0)
    assert node.store() == (0, 2)
    assert not node.diffs and not fence.is_idle
    fence.pause_rounds(False)
    assert node.store() == (2, 2)


def test_an_acquire_flushes_one_batch_at_a_time(node):
    node.acquire(0, 6)
    assert [node.store(), node.store()] == [(0, 2), (2, 2)]
    assert not node.engine.fence.is_idle
    assert node.store() == (4, 2)
    assert node.engine.fence.is_idle


def test_an_eviction_passes_an_acquire_that_waits_for_a_pin(node):
    node.engine.pin(1, 0, 1, True, 1, 0)
    node.acquire(0)
    node.engine.evict(1, 0, 3, True, 7, 0)
    assert node.store() == (1, 2)
    assert Evicted(7) in node.others and not node.engine.fence.is_idle


def test_a_copy_whose_home_dies_during_the_flush_stays_unless_it_is_stale(node):
    node.engine.evict(1, 0, 6, True, 7, 0)
    node.perform()
    node.acquire(1)
    node.engine.node_lost(1, 0)
    node.perform()
    assert Evicted(7) in node.others
    assert node.states.tolist() == [State.SHARED, State.INVALID, *[State.EXCLUSIVE] * 4]


def test_releases_skip_a_region_until_it_is_written_again(node):
    fence, region = node.engine.fence, node.engine.regions[1]
    fence.release(1, 0)
    assert [node.store() for _ in range(3)] == [(0, 2), (2, 2), (4, 2)]
    assert fence.is_idle and not region.is_active
    node.engine.prefetch(1, 0, 1, True, 2, 0)
    node.perform()
    fence.release(100, 0)
    assert not fence.is_idle and node.store()[0] == 0


@pytest.mark.parametrize("call", ["prefetch", "pin"])
def test_upgrading_many_short_runs_of_local_pages_does_not_recurse(call):
    engine, pages = Engine(0), 4000
    engine.add_region(RegionInfo(1, RegionOptions(pages * 4096, consistency="release", home=0), 0, (0, 1)))
    table = engine.regions[1].table
    table.transition("receive", 0, pages)
    for page in range(0, pages, 2):
        table.transition("upgrade", page, 1)
    assert len(table.missing_runs(0, pages, True)) == pages // 2
    getattr(engine, call)(1, 0, pages, True, 2, 0)
    assert Wake(2, 0) in engine.effects
    assert table.present_end(0, pages, True) == pages
