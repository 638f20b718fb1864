"""Runs the store in a cluster that can outlive its first node.

Every manager accepts its own clients, and passes their requests over its link to the leader of company 0.
`dsm.services.protocol.store.proxy` and `dsm.services.protocol.store.replicated` contain the protocol.
"""

import socket
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial

from dsm.base.limits import CHAIN_WINDOW_BYTES
from dsm.errors import Status, WireError
from dsm.manager.core import Core
from dsm.manager.peers.link import Link
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire import control
from dsm.protocol.wire.header import Family, Fields, ForwardKind, pack
from dsm.protocol.wire.memory.heaps import STORE_ORIGIN, PoolRequestId
from dsm.services.manager.heaps.requests import HeapRequests
from dsm.services.manager.store.driver import StoreDriver, StoreSocket
from dsm.services.protocol.store.proxy import StoreProxy
from dsm.services.protocol.store.replicated import StoreHost
from dsm.services.protocol.wire.store.framing import STORE_COMPANY, Forwarded
from dsm.services.protocol.wire.store.objects import ObjectBlock

#: How often to check whether a congested link has room again.
_CONGESTED_S = 0.002


class MovableStore(StoreDriver):
    """Connects this node's clients to its proxy, and its proxy and host to the links."""

    def __init__(self, core: Core, heaps: HeapRequests, key: bytes, replicator: Replicator) -> None:
        members = core.members
        self.create_heap, self.managed_bytes = heaps.create_heap, heaps.managed_bytes
        super().__init__(core.loop, core.log, self, key, core.settings.table_bytes, lambda: members.node)
        self._heaps = heaps
        self._members = members
        self._leader = partial(replicator.leader, STORE_COMPANY)
        #: Blocks to free and heaps to destroy, by serial number.  A new leader repeats them.
        self._disposals: OrderedDict[int, ObjectBlock | int] = OrderedDict()
        self._queues: dict[Link, deque[tuple[ForwardKind, Forwarded]]] = {}
        self._paused: set[StoreSocket] = set()
        self._is_awake = False
        self._entrance = self._proxy = StoreProxy(self._to_leader)
        self._host = StoreHost(
            self.dispatcher, replicator, self._to_proxy, time.monotonic, lambda node: node in members.nodes
        )
        self.dispatcher.tracker.keep("disposal", ObjectBlock | int, self._disposals, self._dispose)
        core.inbox.families[Family.STORE] = self._message
        replicator.on_new_leader.append(self._new_leader)

    # -- links -------------------------------------------------------------------------------------------

    def _to_leader(self, message: Forwarded) -> None:
        if self._host.is_leader:
            self._host.receive(self._members.node, message)
            self._start_ticking()
        else:
            self._transmit(self._leader(), ForwardKind.TO_STORE, message)

    def _to_proxy(self, node: int, message: Forwarded) -> None:
        if node != self._members.node:
            self._transmit(node, ForwardKind.TO_PROXY, message)
            return
        self._proxy.deliver(message)
        if not self._is_awake:  # writing to a client can close it, which must not interrupt the host
            self._is_awake = True
            self._loop.call_later(0, self._serve_clients)

    def _transmit(self, node: int, kind: ForwardKind, message: Forwarded) -> None:
        if (link := self._members.links.get(node)) is not None:
            queue = self._queues.setdefault(link, deque())
            queue.append((kind, message))
            if len(queue) == 1:
                self._feed(link)

    def _feed(self, link: Link) -> None:
        """Send what fits.  A burst of large pages would exceed the link's limit and close it."""
        queue, members = self._queues[link], self._members
        while queue and link.unread < CHAIN_WINDOW_BYTES:
            kind, (serial, seen, connection, number, body) = queue.popleft()
            fields = len(body), number, *divmod(connection, 1 << 32), serial, seen
            link.send(pack(Family.STORE, kind, 0, members.node, members.epoch, *fields), body or None)
            link.flush()
        if queue and not link.closed:
            self._loop.call_later(_CONGESTED_S, partial(self._feed, link))
        else:
            self._queues.pop(link, None)

    def _message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        kind, number, high = fields.kind, fields.region, fields.count
        low, serial, seen = fields.request, fields.page, fields.value
        connection = high << 32 | low
        message = Forwarded(serial, seen, connection, number, bytes(payload))
        if kind == ForwardKind.TO_STORE and link.node >= 0 and connection < 1 << 40:
            self._host.receive(link.node, message)
            self._start_ticking()
        elif kind == ForwardKind.TO_PROXY and link.node == self._leader():
            self._proxy.deliver(message)
            self._serve_clients()
        else:
            raise WireError(f"{link.name} sent a store message that this node does not expect from it")

    def _new_leader(self, company: int) -> None:
        if company == STORE_COMPANY:
            self._proxy.leader_changed()
            self._start_ticking()

    def node_lost(self, node: int) -> None:
        self._host.remove_dead()
        self._start_ticking()
        if self._is_lost():
            for client in list(self._sockets.values()):
                self._close(client)

    def _is_lost(self) -> bool:
        return self._leader() not in self._members.nodes

    # -- clients -----------------------------------------------------------------------------------------

    def open_pair(self, session: WorkerSession, number: int, request: control.OpenStore) -> None:
        if self._is_lost():
            text = (
                "cannot reach the store: its node has died without a backup, so versioned pages and data "
                "objects are lost. Start the cluster again with more replicas"
            )
            session.fail(number, Status.NODE_LOST, text)
        else:
            super().open_pair(session, number, request)

    def adopt(self, sock: socket.socket, closed: Callable[[], None] = lambda: None) -> StoreSocket:
        client = super().adopt(sock, closed)
        if self._is_lost():
            self._close(client)
        return client

    def _must_wait(self, client: StoreSocket) -> bool:
        if full := self._proxy.is_full(client.number):
            self._paused.add(client)
        return full

    def _serve_clients(self) -> None:
        self._is_awake = False
        self._flush()
        paused, self._paused = self._paused, set()
        for client in paused:
            self._watch(client)

    def _send_late_answers(self) -> None:
        self._host.commit()

    def _pass_time(self) -> bool:
        return self._host.tick()

    def close(self) -> None:
        self._entrance = StoreProxy(lambda message: None)  # the next leader ends this node's sessions
        super().close()

    # -- `PoolHeaps`: memory is freed only when the decision is safe, and exactly once -------------------

    def destroy_heap(self, heap: int) -> None:
        self._dispose(next(self.dispatcher.serials), heap)

    def free_block(self, block: ObjectBlock) -> None:
        self._dispose(next(self.dispatcher.serials), block)

    def _dispose(self, serial: int, what: ObjectBlock | int) -> None:
        def start() -> None:
            if isinstance(what, int):
                self._heaps.destroy_heap(what, done)
            else:
                oldest = next(iter(self._disposals))
                self._heaps.free_block(what, done, PoolRequestId(STORE_ORIGIN, serial, oldest))

        def done() -> None:
            del self._disposals[serial]
            self.dispatcher.tracker.mark("disposal", serial)

        self._disposals[serial] = what
        self.dispatcher.tracker.mark("disposal", serial)
        self._host.effects.append(start)
