"""Joining and membership without links between all nodes."""

import gc
import tracemalloc
from functools import partial

import pytest

from dsm.base.limits import MAX_REPLICATED_NODES, MESH_NODES
from dsm.manager.coordinator.broadcast import MembershipBroadcast
from dsm.manager.coordinator.ranks import JobRanks
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.peering import Peering
from dsm.manager.peers.rpc import Announcer
from dsm.protocol.wire.membership import MetaKind
from helpers.matrix import IS_LARGE
from simulator.metadata.joining import JoiningCluster


def run_seed(seed):
    """Let nodes talk while others join.  Some seeds add a death, a cut or replicas."""
    cluster = JoiningCluster(9, 1 + seed % 3, seed, spread_s=0.02)
    random, others = cluster.random, list(cluster.hosts.values())[1:]

    def talk():
        one, other = random.choices(list(cluster.live().values()), k=2)
        one.tell(other.members.node)
        if random.random() < 0.3:
            other.tell(one.members.node)

    for _ in range(60):
        cluster.at(random.uniform(0, 0.08), talk)
    if seed & 1:
        cluster.at(random.uniform(0, 0.08), random.choice(others).kill)
    if seed & 2:
        cluster.cuts.append(set(random.sample(others, 2)))
    if seed & 4:
        cluster.at(random.uniform(0, 0.08), partial(cluster.admission.companies.require, 1, lambda: None))
    cluster.check()
    assert len(cluster.first.dead) <= (seed & 3).bit_count(), "a healthy node was expelled"


def test_messages_arrive_in_order_and_survivors_agree():
    for seed in range(3000 if IS_LARGE else 64):
        run_seed(seed)


def _keeps_dial_back(real, self, node, sock, leftover):
    if node in self._members.unconnected:
        self._attach(node, sock, leftover)
    else:
        real(self, node, sock, leftover)


def _forwards_on_open_links(real, self, members):
    self.reach = self.links.get
    real(self, members)
    del self.reach


def _overtakes_news(real, self, members, *rest):
    real(self, members, *rest)
    members.before_send = lambda link: None


BUGS = {
    "knock-becomes-link": (Peering, "accepted", _keeps_dial_back),
    "no-knock": (Peering, "_start", lambda real, self, node: node < self._members.node and real(self, node)),
    "new-node-never-dialed": (Peering, "_review", lambda *_: None),
    "dead-node-admitted": (Membership, "_is_gone", lambda *_: False),
    "failed-dial-not-reported": (Membership, "_report", lambda *_: None),
    "epoch-only-on-open-links": (Membership, "update", _forwards_on_open_links),
    "news-overtaken": (MembershipBroadcast, "__init__", _overtakes_news),
    "news-never-flushed": (MembershipBroadcast, "_flush", lambda *_: None),
}


@pytest.mark.parametrize("bug", BUGS)
def test_a_deliberate_bug_is_found(bug, monkeypatch):
    owner, name, broken = BUGS[bug]
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: broken(real, *arguments))
    with pytest.raises(AssertionError):
        for seed in range(200):
            run_seed(seed)


def test_a_small_cluster_is_a_full_mesh():
    cluster = JoiningCluster(8, MESH_NODES)
    cluster.check()
    assert cluster.links() == 8 * 7 // 2


def test_a_large_cluster_hears_of_one_missing_rank_until_all_have_returned():
    count = MAX_REPLICATED_NODES + 1
    cluster, heard = JoiningCluster(count, 1), []
    cluster.run()
    for node in cluster.live().values():
        node.members.on_announcement(MetaKind.RANKS, lambda body, done: (heard.append(body.missing), done()))
    ranks = JobRanks(cluster.store, Announcer(cluster.first.members, cluster.store), count)

    def attach(numbers):
        answers = []
        for rank in numbers:
            ranks.take(rank, (rank, 0), False, answers.append)
        cluster.run()
        assert len(answers) == len(numbers)

    attach(range(count))
    for rank in range(count):
        ranks.release((rank, 0), True)
    cluster.run()
    assert heard == [{0: 0}] * count
    attach([rank for rank in range(count) if rank != 7])
    assert heard.count({7: 7}) == count and {} not in heard
    attach([7])
    assert heard[-count:] == [{}] * count
    cluster.check()


def costs(nodes, mesh):
    """Return what it costs when all nodes join at once.  Then let them talk in a ring, and kill one."""
    gc.collect()
    tracemalloc.start()
    try:
        cluster = JoiningCluster(nodes, mesh)
        cluster.run()
        memory = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    live = cluster.live()
    assert cluster.links() == mesh * (mesh - 1) // 2 + nodes - mesh
    first, *others = (node.members.traffic() for node in live.values())
    result = {
        "links": cluster.links(),
        "memory of a node": memory // nodes,
        "messages to a node": max(each.messages_in for each in others),
        "bytes to a node": max(each.bytes_in for each in others),
        "messages from the coordinator": first.messages_out,
    }
    print(nodes, "nodes:", result, "bytes from the coordinator:", first.bytes_out)
    for number, node in live.items():
        node.tell((number + 1) % nodes)
    live[nodes // 2].kill()
    cluster.check()
    assert len(cluster.live()) == nodes - 1 and cluster.links() < result["links"] + nodes
    return result


def test_twice_the_nodes_cost_each_node_far_less_than_four_times_as_much():
    nodes, mesh = (1000, MESH_NODES) if IS_LARGE else (64, 4)
    half, whole = costs(nodes // 2, mesh), costs(nodes, mesh)
    assert all(whole[name] < 2.6 * half[name] for name in half)
