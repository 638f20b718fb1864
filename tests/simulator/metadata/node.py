"""A manager's metadata parts on simulated links, with workers that create and destroy regions."""

from collections import deque
from types import SimpleNamespace

from dsm.base.types import RegionOptions
from dsm.manager.coordinator.coordinator import Coordinator
from dsm.manager.coordinator.failover import Failover
from dsm.manager.peers.link import Inbox, Traffic
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.header import Family, unpack
from dsm.protocol.wire.membership import MetaKind
from dsm.services.manager.leases.install import coordinate_leases
from simulator.metadata.etcd import MS, SimulatedKeyspace
from simulator.world import Violation


def _ignore(*_):
    pass


class MetadataLink:
    """One end of a connection."""

    name = peer = "a peer"
    closed = leaving = is_cut = False
    node = -1
    flush = _ignore

    def __init__(self, owner, other=None):
        self.owner, self.other = owner, other
        self.traffic = Traffic()
        self.arriving = deque()
        owner.ends.append(self)
        if other:
            other.other = self

    def send(self, header, payload=None):
        """Send a message, or the end of the stream if `header` is None."""
        if not self.closed and not self.is_cut:
            world = self.owner.cluster.world
            self.other.arriving.append((header, memoryview(payload or b"")))
            world.after(world.random.randrange(5 * MS), self.other.owner.run, self.other._read)

    def _read(self):
        header, payload = self.arriving.popleft()
        if header is None:
            self.lose("closed")
        elif not self.closed and not self.is_cut:
            self.owner.receive(self, unpack(header), payload)

    def close(self):
        self.send(None)
        self.closed = True

    def lose(self, reason="silent"):
        if not self.closed:
            self.close()
            self.owner.link_lost(self, reason)


class MetadataNode:
    """A node that founds the cluster, or joins through `coordinator`."""

    def __init__(self, cluster, coordinator=None):
        self.cluster = cluster
        self.running = True
        self.ends = []
        self.store = None
        self.regions = set()
        #: The region of each address at which this node's worker has a view.
        self.views = {}
        self._vacating = {}
        self.unanswered = 0
        self.keys = SimulatedKeyspace(self)
        self._inbox = Inbox()
        members = self.members = Membership(self._inbox, SimpleNamespace(warn=_ignore), self.end)
        self._client = CoordinatorClient(members)
        members.on_epoch.subscribe(lambda _: cluster.adopted(members))
        members.on_announcement(MetaKind.REGION_ADD, self._add)
        members.on_announcement(MetaKind.REGION_DROP, self._drop)
        members.on_announcement(MetaKind.PACKED_DROP, lambda region, done: self._drop(region.region, done))
        members.on_announcement(MetaKind.VACATE, self._vacate)
        members.on_announcement(MetaKind.RANKS, lambda _, done: done())
        #: While the node is joining: what its loop will do once it runs.
        self.early = None
        if coordinator is None:
            store = self._connect_etcd().create_store(0, 1 << 40, 1 << 41)
            store.add_member("")
            self._take_role(store)
        else:
            self.early, members.coordinator = [], coordinator.members.node
            members.send(self._connect(coordinator), MetaKind.JOIN, meta.Join(""))

    def run(self, callback):
        if self.running:
            callback()

    def call_later(self, seconds, callback):
        self.cluster.world.after(int(seconds * 1e9), self.run, callback)

    def end(self, reason):
        self.cluster.note(self.members.node, reason)
        self.running = False
        for link in self.ends:
            link.close()

    def _connect(self, peer):
        link = MetadataLink(self, MetadataLink(peer))
        self.members.adopt(peer.members.node, link)
        return link

    def _connect_etcd(self):
        return Failover(self.call_later, self.keys, self.members, self._succeed)

    def _succeed(self, store):
        self.cluster.note(self.members.node, "takeover")
        self._take_role(store).take_over()

    def _take_role(self, store):
        self.store = store
        acceptor = SimpleNamespace(set_deadline=_ignore, cancel_deadline=_ignore)
        coordinator = Coordinator(store, self.members, acceptor, self.call_later, 0, 1 << 30)
        coordinate_leases(coordinator, store, self.members, None)
        self._client.connect_locally(coordinator.ask)
        return coordinator

    # -- messages ------------------------------------------------------------------------------------------

    def link_lost(self, link, reason):
        if self.early is None:
            self.members.link_lost(link, reason)
        else:
            self.end("join failed")

    def receive(self, link, fields, payload):
        if self.early is None:
            self._inbox.families[Family.METADATA](link, fields, payload)
            return
        body = meta.decode(fields[3], payload) if link is self.ends[0] else None
        if isinstance(body, meta.Welcome):
            self._welcomed(link, body)
        elif not isinstance(body, meta.Members):
            self.early.append((link, fields, payload))
        elif self.members.node in body.nodes:
            early, self.early = [*self.early, (link, fields, payload)], None
            self._connect_etcd()
            for message in sorted(early, key=lambda message: message[0] is not link):
                if not message[0].closed:
                    self.receive(*message)

    def _welcomed(self, link, welcome):
        members = self.members
        members.node, members.epoch, members.decided = welcome.node, welcome.epoch, welcome.node + 1
        members.nodes = [*(each.node for each in welcome.members), welcome.node]
        self.regions = {each.region for each in welcome.regions}
        self.cluster.decide(("node", welcome.node), self.cluster.nodes.index(self))
        peers = {each.members.node: each for each in self.cluster.running()}
        for number in members.nodes[1:-1]:
            if number not in peers or peers[number].members.decided > welcome.node:
                self.end("join failed")
                return
            peers[number].members.adopt(welcome.node, self._connect(peers[number]).other)
        members.send(link, MetaKind.READY)

    def _add(self, region, done):
        self.cluster.decide(("region", region.region), region)
        self.regions.add(region.region)
        done()

    def _drop(self, number, done):
        self.regions.discard(number)
        self.call_later(self.cluster.world.random.random() / 10, lambda: self._delete_view(number))
        done()

    def _delete_view(self, number):
        self.views = {address: region for address, region in self.views.items() if region != number}
        self._vacating.pop(number, _ignore)()

    def _vacate(self, number, done):
        if number in self.views.values():
            self._vacating[number] = done
        else:
            done()

    # -- workers -------------------------------------------------------------------------------------------

    def work(self):
        """Create a region with a new name, or destroy one that no other worker is destroying."""
        cluster, world = self.cluster, self.cluster.world

        def answered(reply):
            self.unanswered -= 1
            if isinstance(reply, meta.Finished):
                cluster.destroyed.add(question.key)
            elif isinstance(reply, meta.KnownRegion) and reply.created:
                cluster.add_view(self, reply.region)
                self._fill(reply)
            else:
                raise Violation(f"{question} was not executed exactly once: {reply}")

        if cluster.created and world.random.random() < 0.4:
            question = control.DestroyRegion(cluster.created.pop())
        else:
            question = control.CreateRegion(RegionOptions(1, f"r{world.fresh_value()}"))
        self.unanswered += 1
        self._client.ask(0, question, answered)

    def _fill(self, reply):
        def filled(_):
            self.unanswered -= 1
            self.cluster.created.append(reply.region.region)

        self.unanswered += 1
        if reply.is_unfilled:
            self._client.ask(0, control.RegionReady(reply.region.region), filled)
        else:
            filled(None)
