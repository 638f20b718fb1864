"""A store that moves: several nodes, each with a real proxy, host and replicator.

A node that is declared dead does not notice, and keeps serving its clients for a while.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from dsm.errors import Status
from dsm.protocol.replication.planning import plan
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.companies import GroupConfig
from dsm.services.protocol.store.dispatcher import Dispatcher
from dsm.services.protocol.store.proxy import StoreProxy
from dsm.services.protocol.store.replicated import StoreHost
from dsm.services.protocol.store.tables import TableService
from dsm.services.protocol.wire.store.framing import Forwarded
from dsm.services.protocol.wire.store.pages import LockPage, RenewLock
from simulator.pages.store import SECOND, TABLE, TICK, DelayedStream, SimulatedStore, check_empty
from simulator.trace import What
from simulator.world import Violation, World

_NODES = 5
_GREETING = 1 << 30


class StoreNode:
    """The store's parts in one manager."""

    def __init__(
        self, store: MovingStore, number: int, dispatcher: Dispatcher, service: TableService
    ) -> None:
        self.store, self.number, self.dispatcher, self.service = store, number, dispatcher, service
        self.epoch, self.members = 0, set(range(_NODES))
        self._links: dict[int, DelayedStream] = {}
        self._ticking = False
        self.replicator = Replicator(
            number,
            partial(self._send, "_chain"),
            lambda *report: store.world.after(store.delay(), store.filled, report),
        )
        self.proxy = StoreProxy(lambda message: self._send("_request", self.replicator.leader(0), message))
        offset = store.world.random.uniform(0, 1000)
        self.host = StoreHost(
            dispatcher,
            self.replicator,
            partial(self._send, "_answer"),
            lambda: store.now + offset,
            lambda node: node in self.members,
        )
        self.replicator.on_new_leader.append(lambda company: self.proxy.leader_changed())

    def _send(self, handler: str, node: int, message: Any) -> None:
        if node == self.number:
            getattr(self, handler)(node, message)
            return
        if node not in self._links:
            other = self.store.nodes[node]
            self._links[node] = DelayedStream(self.store, self.store, partial(other._arrive, self.number))
        self._links[node].send((handler, message))

    def _arrive(self, sender: int, sent: tuple[str, Any]) -> None:
        if sender in self.members:
            getattr(self, sent[0])(sender, sent[1])

    def _chain(self, sender: int, message: Any) -> None:
        self.replicator.receive(sender, message)

    def _request(self, sender: int, message: Forwarded) -> None:
        self.host.receive(sender, message)
        self._start_ticking()

    def _answer(self, sender: int, message: Forwarded) -> None:
        self.proxy.deliver(message)

    def adopt(self, sender: int, announcement: tuple[int, set[int], GroupConfig]) -> None:
        if announcement[0] <= self.epoch:
            return
        self.epoch, self.members, group_config = announcement
        for node in sorted(self.members):
            self._send("adopt", node, announcement)
        self.replicator.update(group_config)
        self.host.remove_dead()
        if self.host.is_leader and self.epoch > self.store.leader.epoch:
            self.store.leader, self.store.dispatcher, self.store.service = (
                self,
                self.dispatcher,
                self.service,
            )
        self._start_ticking()

    def _start_ticking(self) -> None:
        if not self._ticking and self.host.is_leader:
            self._ticking = True
            self.store.world.after(TICK, self.store.perform, self._tick)

    def _tick(self) -> None:
        self._ticking = False
        if self.host.tick():
            self._start_ticking()


class MovingStore(SimulatedStore):
    """The nodes and their coordinator.  `dispatcher` and `service` are those of the latest leader."""

    def __init__(self, world: World, pages: int, check: Callable[[], None]) -> None:
        super().__init__(world, pages, check)
        self.leader = StoreNode(self, 0, self.dispatcher, self.service)
        self.nodes = [self.leader]
        for number in range(1, _NODES):
            dispatcher = Dispatcher()
            self.nodes.append(StoreNode(self, number, dispatcher, TableService(dispatcher, 1 << 20, 0)))
        self._live, self._epoch = set(range(_NODES)), 0
        self._group_config = GroupConfig(world.random.choice((1, 1, 2)))
        #: The node of each client and of each connection.
        self._homes: dict[Any, StoreNode] = {}
        #: By the number of a request: the lock that it uses, and the earliest expiry of the lock it takes.
        self._lock_of: dict[int, int] = {}
        self._expiry: dict[int, float] = {}
        self._announce()

    # -- the coordinator ---------------------------------------------------------------------------------

    def _announce(self, filled: int | None = None) -> None:
        planned = plan(self._group_config, dict.fromkeys(self._live, "host"), filled)
        self._group_config = GroupConfig(planned.replicas, planned.companies[:1])
        self._epoch += 1
        first = self.nodes[self.world.random.choice(sorted(self._live))]
        self.perform(partial(first.adopt, -1, (self._epoch, set(self._live), self._group_config)))

    def filled(self, report: tuple[int, int]) -> None:
        if report == (0, self._group_config.companies[0].term):
            self._announce(0)

    def lose_node(self, node: int) -> None:
        """Declare a node dead, usually the leader, if the store can survive that."""
        random, company = self.world.random, self._group_config.companies[0]
        node = company.leader if random.random() < 0.7 else random.choice(sorted(self._live))
        if node != company.leader or company.backups:
            self._live.remove(node)
            self._announce()
            self.world.after(random.choice((0, 3 * SECOND)), self._kill_clients, node)

    def _kill_clients(self, node: int) -> None:
        for client, home in list(self._homes.items()):
            if home.number == node and not isinstance(client, int):
                client.kill()

    # -- the drivers -------------------------------------------------------------------------------------

    def greet(self, client: Any, connection: int, greeting: Any) -> None:
        home = self.nodes[
            self.world.random.choice([self._group_config.companies[0].leader, *sorted(self._live)])
        ]
        self._homes[connection] = self._homes.setdefault(client, home)
        self.receive(connection, (_GREETING, greeting))
        self.world.after(0, self.perform, lambda: None)

    def receive(self, connection: int, message: Any) -> None:
        if connection not in self.sockets:
            return
        node = self._homes[connection]
        self.world.note(What.STORE_IN, node.number, connection, more=message or "the end")
        if message is None:
            self.sockets.pop(connection).down.send(None)
            node.proxy.disconnected(connection, self.now)
            return
        number, request = message
        if isinstance(request, LockPage):
            self._expiry[number] = self.now + request.duration
        elif lock := getattr(request, "lock", None):
            self._lock_of[number] = lock
            if isinstance(request, RenewLock):
                self._expiry[lock] = min(self._expiry[lock], self.now + request.duration)
        node.proxy.receive(connection, number, request, self.now)

    def perform(self, action: Callable[[], None]) -> None:
        action()
        for node in self.nodes:
            for connection, number, body in node.proxy.outbox:
                if connection in self.sockets:
                    self._send(connection, number, body and msgspec.msgpack.decode(body))
            node.proxy.outbox.clear()
        self._check()

    def _send(self, connection: int, number: int, body: Any) -> None:
        self.world.note(What.STORE_OUT, 0, connection, more=(number, body) if body else "the end")
        if body is None or (number == _GREETING and body[0]):
            self.receive(connection, None)
        elif number != _GREETING:
            if body[0] == Status.LEASE_EXPIRED and self.now < self._expiry[self._lock_of[number]]:
                raise Violation(f"lock {self._lock_of[number]} was revoked before it expired")
            self.sockets[connection].down.send((number, body))

    def check_idle(self) -> None:
        """Also check that the backups have exactly the leader's state."""
        super().check_idle()
        check_empty(*(self.nodes[node].proxy for node in self._live))
        state = dict(self.dispatcher.tracker.records())
        assert ("table", TABLE) in state
        for node in self._group_config.companies[0].backups:
            copy = self.nodes[node].host._ledger._copies[0]
            if wrong := {key for key, _ in state.items() ^ copy.items()} - {("clock",)}:
                raise Violation(f"node {node} has wrong records: {wrong}")
