"""Copysets with more nodes than fit into a word."""

from random import Random

from dsm.base.limits import MAX_NODES
from dsm.protocol.coherence.page_table.copysets import Copysets, nodes_in


def test_copysets_behave_like_sets():
    random, copysets, model = Random(0), Copysets(8), [set() for _ in range(8)]
    for _ in range(2000):
        node = random.choice((0, 62, 63, 64, 1023, random.randrange(MAX_NODES)))
        low, high = sorted(random.sample(range(9), 2))
        if random.random() < 0.6:
            nodes = model[low] | {node} if random.random() < 0.8 else {node}
            copysets.assign(low, high - low, sum(1 << each for each in nodes))
            model[low:high] = [nodes] * (high - low)
        else:
            copysets.remove(slice(low, high), node)
            model[low:high] = [each - {node} for each in model[low:high]]
        assert [set(nodes_in(copysets.of(page))) for page in range(8)] == model
        assert copysets.sizes(0, 8).tolist() == list(map(len, model))


def test_only_the_node_numbers_in_use_need_memory():
    copysets = Copysets(1000)
    copysets.assign(0, 1000, 1 << 5 | 1 << 700)
    assert sum(map(bool, copysets.native.planes)) == 2
