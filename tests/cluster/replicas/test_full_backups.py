"""A node never stores more backups than its memory limit allows."""

import itertools

import pytest

import dsm
from dsm.testing import Cluster

MIB = 1 << 20
kept = []


def read_all(node):
    kept.append(node.array("more than the limit", 400 * MIB, "u1", replicas=0))
    kept.append(node.array("a", 64 * MIB, "u1", home=0))
    return int(kept[-1][::4096].sum())


def write_part(node, step):
    kept[-1][step * 2 * MIB : (step + 1) * 2 * MIB] = 1
    node.release()


def test_a_write_to_a_present_page_fails_while_its_backup_node_is_full():
    with Cluster(2, replicas=1, memory=["256M", "16M"]) as cluster:
        writer = cluster.workers[0]
        assert writer.call(read_all) == 0
        with pytest.raises(dsm.LimitError, match="node 1 must store the changes"):
            for step in itertools.count():  # the writer learns of the full node with a delay
                writer.call(write_part, step % 32)
                assert step < 3000, "the writes never wait"
