"""Nodes that join, talk and die, with the real membership code and wire format but simulated connections."""

import heapq
import itertools
import random
import weakref
from collections import Counter, deque
from functools import partial
from types import SimpleNamespace

from dsm.errors import AuthenticationError
from dsm.manager.coordinator.joining import Admission
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.dialing import Dialed
from dsm.manager.peers.link import Inbox, Traffic
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.peering import Peering
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.header import Family, unpack
from dsm.protocol.wire.membership import MetaKind


def _ignore(*_):
    pass


class SocketEnd:
    """One end of a connection.  It delivers in order, and None marks the end of the stream."""

    def __init__(self, node):
        self.node, self.link, self.other = node, None, None
        self.arrived, self._due = deque(), 0
        node.sockets.append(self)

    def write(self, message):
        cluster = self.node.cluster
        self._due = max(self._due, cluster.now + cluster.latency())
        cluster.at(self._due, partial(self.other.arrive, message))

    def arrive(self, message):
        self.arrived.append(message)
        if self.link:
            self.link.read()

    def close(self):
        self.write(None)


def _connection(one, other):
    here, there = SocketEnd(one), SocketEnd(other)
    here.other, there.other = there, here
    return here, there


class QueueingLink:
    """Stands in for `Link`."""

    closed = leaving = False
    name = peer = "a peer"
    flush = _ignore

    def __init__(self, owner, sock=None):
        self.owner, self.node, self.sock, self.traffic, self._queue = owner, -1, None, Traffic(), []
        if sock:
            self.attach(sock, b"")

    def attach(self, sock, _leftover):
        assert self.sock is None, "a link got two connections"
        self.sock, sock.link = sock, self
        for message in self._queue:
            sock.write(message)

    def send(self, header, payload=None):
        self.traffic.messages_out += 1
        self.traffic.bytes_out += len(header) + len(payload or b"")
        (self.sock.write if self.sock else self._queue.append)((header, payload or b""))

    def read(self):
        while self.sock.arrived and not self.closed and self.owner.is_alive:
            if message := self.sock.arrived.popleft():
                self.traffic.messages_in += 1
                self.traffic.bytes_in += sum(map(len, message))
                self.owner.receive(self, unpack(message[0]), memoryview(message[1]))
            else:
                self.lose("closed")

    def lose(self, reason):
        if not self.closed:
            self.closed = True
            if self.sock:
                self.sock.close()
            self.owner.members.link_lost(self, reason)


class JoiningNode:
    """A manager that sends numbered heartbeats instead of pages."""

    def __init__(self, cluster):
        self.cluster, self.sockets, self.is_alive, self.has_joined = cluster, [], True, False
        self.address = "10.0.{}.{}:40000".format(*divmod(len(cluster.hosts), 256))
        cluster.hosts[self.address] = self
        self.sent, self.heard, self.dead = Counter(), Counter(), set()
        #: Work that waits until the node has joined, because `Joining` blocks the loop.
        self._backlog = []
        self._inbox = Inbox()
        members = self.members = Membership(self._inbox, SimpleNamespace(warn=_ignore), lambda _: self.kill())
        members.on(MetaKind.HEARTBEAT, self._hear)
        members.on_node_lost.subscribe(self.dead.add)
        self.peering = Peering(members, partial(QueueingLink, self), self._dial, self.call_later, _ignore)

    def call_later(self, seconds, callback):
        self.cluster.at(self.cluster.now + seconds, lambda: self.is_alive and callback())

    def kill(self):
        self.is_alive = False
        for sock in self.sockets:
            sock.close()

    def join(self):
        here, there = _connection(self, self.cluster.first)
        QueueingLink(self.cluster.first, there)
        self.members.adopt(0, QueueingLink(self, here))
        self.members.send(here.link, MetaKind.JOIN, meta.Join(self.address))

    def receive(self, link, fields, payload):
        members = self.members
        handle = partial(self._inbox.families[Family.METADATA], link, fields, payload)
        if self.has_joined:
            handle()
        elif fields[3] == MetaKind.WELCOME:
            for member in members.enter(meta.decode(fields[3], payload)):
                peer = self.cluster.hosts[member.address]
                if not peer.is_alive:
                    self.kill()
                    return
                here, there = _connection(self, peer)
                members.adopt(member.node, QueueingLink(self, here))
                peer.members.adopt(members.node, QueueingLink(peer, there))
            members.send(link, MetaKind.READY)
        elif fields[3] != MetaKind.MEMBERS or link.node:
            self._backlog.append(lambda: link.closed or handle())
        elif members.node in meta.decode(fields[3], payload).nodes:
            self.has_joined = True
            for step in (handle, *self._backlog):
                step()

    def _dial(self, address, _node, done):
        cluster, peer, cancelled = self.cluster, self.cluster.hosts[address], []

        def finish(result):
            if self.is_alive and not cancelled:
                done(result)
            elif isinstance(result, Dialed):
                result.sock.close()

        def accept():
            if peer.is_alive and not peer.has_joined:
                peer._backlog.append(accept)
                return
            result = AuthenticationError("refused")
            is_cut = {self, peer} in cluster.cuts
            if peer.is_alive and not is_cut and not peer.members.objection(self.members.node):
                here, there = _connection(self, peer)
                peer.peering.accepted(self.members.node, there, b"")
                result = Dialed(peer.members.node, here, b"")
            cluster.at(cluster.now + cluster.latency(), partial(finish, result))

        cluster.at(cluster.now + cluster.latency(), accept)
        return partial(cancelled.append, True)

    def tell(self, node):
        members = self.members
        if link := members.reach(node):
            self.sent[node] += 1
            is_binding = members.node == 0 or members.group_config.replicas
            members.send(link, MetaKind.HEARTBEAT, None, self.sent[node], members.epoch if is_binding else 0)

    def _hear(self, link, count, epoch):
        self.heard[link.node] += 1
        assert count == self.heard[link.node], "a message was dropped or overtaken"
        assert link.node not in self.dead, "a dead node was heard"
        assert epoch <= self.members.epoch, "a message overtook its epoch"


class JoiningCluster:
    """A coordinator, and `nodes - 1` nodes that ask to join within `spread_s`."""

    def __init__(self, nodes, mesh, seed=0, spread_s=0.0):
        self.random, self.now, self._events, self._order = random.Random(seed), 0.0, [], itertools.count()
        self.hosts, self.cuts = {}, []
        first = self.first = JoiningNode(self)
        first.has_joined, first.members.mesh = True, mesh
        self.store = MetadataStore()
        weakref.finalize(self, self.store.close)
        self.store.add_member(first.address)
        acceptor = SimpleNamespace(set_deadline=_ignore, cancel_deadline=_ignore)
        self.admission = Admission(self.store, first.members, acceptor, first.call_later, 0, dict, _ignore)
        for _ in range(nodes - 1):
            node = JoiningNode(self)
            node.call_later(self.random.uniform(0, spread_s), node.join)

    def latency(self):
        return self.random.uniform(0, 0.02 if self.random.random() < 0.05 else 0.001)

    def at(self, time, callback):
        heapq.heappush(self._events, (time, next(self._order), callback))

    def run(self):
        while self._events:
            self.now, _, callback = heapq.heappop(self._events)
            callback()

    def live(self):
        return {it.members.node: it for it in self.hosts.values() if it.is_alive and it.has_joined}

    def links(self):
        return sum(len(node.members.links) for node in self.live().values()) // 2

    def check(self):
        """Run to the end.  The survivors must agree on the members, and have all of each other's messages."""
        self.run()
        self.store.close()
        live = self.live()
        numbers = sorted(live)
        for number, node in live.items():
            assert node.members.nodes == numbers, "the nodes disagree on the members"
            assert not node.members.unconnected, "a link never got its connection"
            assert node.members.links.keys() <= live.keys(), "a link leads to a dead node"
            if not node.members.group_config.replicas:
                assert {it for it in self.first.dead if it > number} <= node.dead, "a death was missed"
            for other in node.sent.keys() & live.keys():
                assert live[other].heard[number] == node.sent[other], "a message never arrived"
