"""Pages with `sequential` and `bounded` consistency survive the loss of nodes if they have replicas."""

from __future__ import annotations

import signal

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.companies import kill_node, wait_protected

#: Six blocks of the directory, and more than the window of a chain.
WORDS = 6 << 17
MODELS = {"sequential": {}, "bounded": {"max_staleness": 0.5}}


def create(node, model="sequential", replicas=None):
    options = dict(consistency=model, replicas=replicas, **MODELS[model])
    node.array("data", WORDS, "i8", home="cyclic", fill=7, **options)
    node.array("flag", 1, "i8", **options)


def write(node, value, release=False):
    """Write all but the last pages, then the flag."""
    node.open("data")[:-100_000] = value
    node.open("flag")[0] = value
    if release:
        node.release()


def values(node, name="data"):
    return np.unique(node.open(name)).tolist()


def named_nodes(node):
    table = node.page_table(node.open("data"))
    return {*table["home"].tolist(), *table["owner"].tolist()} - {-1}


@pytest.mark.parametrize("model", MODELS)
def test_data_survives_once_a_later_flag_was_seen(model):
    with Cluster(3, replicas=1) as cluster:
        first, second, third = cluster.workers
        first.call(create, model)
        wait_protected(cluster)
        second.call(write, 1)
        assert first.call(values, "flag") == [1]
        cluster.managers[1].process.send_signal(signal.SIGSTOP)
        waiting = third.start(values)
        kill_node(cluster, 1)
        assert waiting.result() == [1, 7]
        assert first.call(named_nodes) == {0, 2}

        wait_protected(cluster)
        third.call(write, 2, True)
        third.call(write, 3, True)
        kill_node(cluster, 2)
        assert first.call(values) == [3, 7]


def write_pinned(node):
    data = node.open("data")
    with node.pin(data[:5000], write=True):
        for value in (4, 5):
            data[:5000] = value
            node.release()
    node.from_array("last", np.full(5000, 8), replicas=1)


def test_pinned_and_initial_contents_survive_on_a_node_that_joined_later():
    with Cluster(1, 2) as cluster:
        first, second = cluster.workers
        first.call(create, "sequential", 1)
        first.call(write, 1)
        second.kill()
        second.process.wait(60)
        cluster.workers.append(Worker(cluster.add_node().socket, 1, 2, None))
        wait_protected(cluster)
        cluster.workers[-1].call(write_pinned)
        kill_node(cluster, 1)
        assert first.call(values) == [1, 5, 7]
        assert first.call(values, "last") == [8]


def first_word(node):
    return int(node.open("data")[0])


@pytest.mark.parametrize("replicas", [1, 2])
def test_two_deaths_at_once_need_two_replicas_and_never_reveal_old_data(replicas):
    with Cluster(3, replicas=replicas) as cluster:
        first = cluster.workers[0]
        first.call(create)
        companies = wait_protected(cluster).companies
        writer = next(each.number for each in companies[1:] if 3 - each.number in each.backups)
        first.call(write, 1, True)
        cluster.workers[writer].call(write, 2, True)
        cluster.managers[2].process.send_signal(signal.SIGSTOP)
        kill_node(cluster, 1)
        kill_node(cluster, 2)
        if replicas == 2:
            assert first.call(values) == [2, 7]
        else:
            with pytest.raises(dsm.PageLostError):
                first.call(first_word)
