"""Under `release`, a write that the home undoes within one interval leaves no trace on other nodes."""

import pytest

from dsm.testing import Cluster

#: One row is one page.
SHAPE = (8, 512)


def _array(node):
    return node.array("a", SHAPE, "i8", consistency="release", home=0)


def _write(node, value):
    node.prefetch(_array(node), write=True)  # the home makes twins only for a batch
    _array(node)[:, 0] = value


def _read(node, column):
    return set(_array(node)[:, column].tolist())


def _meet(node):
    node.barrier("all", 3)


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_node_that_fetches_a_page_does_not_keep_a_value_that_the_home_undoes(replicas):
    with Cluster(3, replicas=replicas) as cluster:
        home, early, late = cluster.workers
        home.call(_write, 1)
        early.call(_read, 1)
        cluster.all(_meet)
        home.call(_write, 2)
        late.call(_read, 1)
        home.call(_write, 1)
        cluster.all(_meet)
        assert cluster.all(_read, 0) == [{1}] * 3
