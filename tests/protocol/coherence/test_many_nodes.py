"""Copysets, homes and write notices with more nodes than fit into a word."""

from random import Random

import numpy as np
import pytest

from dsm.base.limits import MAX_NODES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.peers.validation import page_message
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Kind, Message
from dsm.protocol.coherence.page_table.copysets import Copysets, nodes_in
from dsm.protocol.coherence.release.home_table import Homes
from dsm.protocol.coherence.release.intervals import Interval, Log
from helpers.scale import size_of

REGION = RegionInfo(1, RegionOptions(8 * 4096, consistency="release", home=0), 0, (0, 1))


def test_copysets_behave_like_sets():
    random, copysets, model = Random(0), Copysets(8), [set() for _ in range(8)]
    for _ in range(2000):
        node = random.choice((0, 62, 63, 64, 1023, random.randrange(MAX_NODES)))
        low, high = sorted(random.sample(range(9), 2))
        match random.randrange(6):
            case 0:
                copysets.assign(low, high - low, 1 << node)
                model[low:high] = [{node}] * (high - low)
            case 1:
                copysets.remove(np.arange(low, high), 1 << node)
                model[low:high] = [each - {node} for each in model[low:high]]
            case 2:
                copysets.forget(node)
                model = [each - {node} for each in model]
            case _:
                copysets.add(slice(low, high), 1 << node)
                model[low:high] = [each | {node} for each in model[low:high]]
        assert [set(nodes_in(copysets.of(page))) for page in range(8)] == model
        assert copysets.sizes(0, 8).tolist() == list(map(len, model))
        assert len(set(copysets.word)) == len(set(map(frozenset, model)))


def test_pages_that_all_nodes_read_share_one_copyset():
    copysets = Copysets(1000)
    empty = size_of(copysets)
    for node in range(MAX_NODES):
        copysets.add(slice(0, 1000), 1 << node)
    assert size_of(copysets) - empty < 8192


@pytest.mark.parametrize(("first", "second"), [(1, 257), (256, 0), (256, 257)])
def test_a_request_ends_where_either_byte_of_the_home_changes(first, second):
    homes = Homes(0, REGION)
    homes.set(0, 3, first)
    homes.set(3, 5, second)
    assert list(homes.requests(0, 8)) == [(0, 3), (3, 5)]


def test_holders_beyond_the_last_node_are_rejected():
    engine = Engine(1)
    engine.add_region(REGION)
    last, beyond = (Message(Kind.HOLDERS, 1, 0, 1, 1, first, 0, 1 << 63) for first in (960, 961))
    assert page_message(engine.regions[1], last, 0) is None
    assert "impossible holders" in page_message(engine.regions[1], beyond, 0)


@pytest.mark.parametrize(("intervals", "runs"), [(32, 10**6), (1024, 2000)])
def test_many_writers_share_the_log_evenly(intervals, runs):
    log, pages = Log(intervals, runs), {1: np.array([[0, 1]])}
    for number in range(1, 6):
        log.learn(Interval(node, number, pages) for node in range(1000))
    assert log.runs == 2000 and log.is_complete((3,) * 1000, (5,) * 1000)
