"""Copysets with more nodes than fit into a word."""

from random import Random

import numpy as np

from dsm.base.limits import MAX_NODES
from dsm.protocol.coherence.page_table.copysets import Copysets, nodes_in
from helpers.scale import size_of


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
