"""A depot that moves: several nodes, each with a real front, host and replicator.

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
from dsm.protocol.store.dispatcher import Switchboard
from dsm.protocol.store.proxy import DepotFront
from dsm.protocol.store.replicated import DepotHost
from dsm.protocol.store.tables import TableService
from dsm.protocol.wire.companies import Roster
from dsm.protocol.wire.store.framing import Forwarded
from dsm.protocol.wire.store.pages import LockPage, RenewLock
from simulator.pages.depot import SECOND, TABLE, TICK, DelayedStream, SimulatedDepot, check_empty
from simulator.trace import What
from simulator.world import Violation, World

_NODES = 5
_GREETING = 1 << 30


class DepotNode:
    """The depot's parts in one manager."""

    def __init__(
        self, depot: MovingDepot, number: int, switchboard: Switchboard, service: TableService
    ) -> None:
        self.depot, self.number, self.switchboard, self.service = depot, number, switchboard, service
        self.epoch, self.members = 0, set(range(_NODES))
        self._links: dict[int, DelayedStream] = {}
        self._ticking = False
        self.replicator = Replicator(
            number,
            partial(self._send, "_chain"),
            lambda *report: depot.world.after(depot.delay(), depot.filled, report),
        )
        self.front = DepotFront(lambda message: self._send("_request", self.replicator.leader(0), message))
        offset = depot.world.random.uniform(0, 1000)
        self.host = DepotHost(
            switchboard,
            self.replicator,
            partial(self._send, "_answer"),
            lambda: depot.now + offset,
            lambda node: node in self.members,
        )
        self.replicator.on_new_leader.append(lambda company: self.front.leader_changed())

    def _send(self, handler: str, node: int, message: Any) -> None:
        if node == self.number:
            getattr(self, handler)(node, message)
            return
        if node not in self._links:
            other = self.depot.nodes[node]
            self._links[node] = DelayedStream(self.depot, self.depot, partial(other._arrive, self.number))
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
        self.front.deliver(message)

    def adopt(self, sender: int, announcement: tuple[int, set[int], Roster]) -> None:
        if announcement[0] <= self.epoch:
            return
        self.epoch, self.members, roster = announcement
        for node in sorted(self.members):
            self._send("adopt", node, announcement)
        self.replicator.update(roster)
        self.host.remove_dead()
        if self.host.is_leader and self.epoch > self.depot.leader.epoch:
            self.depot.leader, self.depot.switchboard, self.depot.service = (
                self,
                self.switchboard,
                self.service,
            )
        self._start_ticking()

    def _start_ticking(self) -> None:
        if not self._ticking and self.host.is_leader:
            self._ticking = True
            self.depot.world.after(TICK, self.depot.perform, self._tick)

    def _tick(self) -> None:
        self._ticking = False
        if self.host.tick():
            self._start_ticking()


class MovingDepot(SimulatedDepot):
    """The nodes and their coordinator.  `switchboard` and `service` are those of the latest leader."""

    def __init__(self, world: World, pages: int, check: Callable[[], None]) -> None:
        super().__init__(world, pages, check)
        self.leader = DepotNode(self, 0, self.switchboard, self.service)
        self.nodes = [self.leader]
        for number in range(1, _NODES):
            switchboard = Switchboard()
            self.nodes.append(DepotNode(self, number, switchboard, TableService(switchboard, 1 << 20, 0)))
        self._live, self._epoch = set(range(_NODES)), 0
        self._roster = Roster(world.random.choice((1, 1, 2)))
        #: The node of each client and of each connection.
        self._homes: dict[Any, DepotNode] = {}
        #: By the number of a request: the lock that it uses, and the earliest expiry of the lock it takes.
        self._lock_of: dict[int, int] = {}
        self._expiry: dict[int, float] = {}
        self._announce()

    # -- the coordinator ---------------------------------------------------------------------------------

    def _announce(self, filled: int | None = None) -> None:
        planned = plan(self._roster, dict.fromkeys(self._live, "host"), filled)
        self._roster = Roster(planned.replicas, planned.companies[:1])
        self._epoch += 1
        first = self.nodes[self.world.random.choice(sorted(self._live))]
        self.perform(partial(first.adopt, -1, (self._epoch, set(self._live), self._roster)))

    def filled(self, report: tuple[int, int]) -> None:
        if report == (0, self._roster.companies[0].term):
            self._announce(0)

    def lose_node(self, node: int) -> None:
        """Declare a node dead, usually the leader, if the depot can survive that."""
        random, company = self.world.random, self._roster.companies[0]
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
        home = self.nodes[self.world.random.choice([self._roster.companies[0].leader, *sorted(self._live)])]
        self._homes[connection] = self._homes.setdefault(client, home)
        self.receive(connection, (_GREETING, greeting))
        self.world.after(0, self.perform, lambda: None)

    def receive(self, connection: int, message: Any) -> None:
        if connection not in self.sockets:
            return
        node = self._homes[connection]
        self.world.note(What.DEPOT_IN, node.number, connection, more=message or "the end")
        if message is None:
            self.sockets.pop(connection).down.send(None)
            node.front.disconnected(connection, self.now)
            return
        number, request = message
        if isinstance(request, LockPage):
            self._expiry[number] = self.now + request.duration
        elif lock := getattr(request, "lock", None):
            self._lock_of[number] = lock
            if isinstance(request, RenewLock):
                self._expiry[lock] = min(self._expiry[lock], self.now + request.duration)
        node.front.receive(connection, number, request, self.now)

    def perform(self, action: Callable[[], None]) -> None:
        action()
        for node in self.nodes:
            for connection, number, body in node.front.outbox:
                if connection in self.sockets:
                    self._send(connection, number, body and msgspec.msgpack.decode(body))
            node.front.outbox.clear()
        self._check()

    def _send(self, connection: int, number: int, body: Any) -> None:
        self.world.note(What.DEPOT_OUT, 0, connection, more=(number, body) if body else "the end")
        if body is None or (number == _GREETING and body[0]):
            self.receive(connection, None)
        elif number != _GREETING:
            if body[0] == Status.LEASE_EXPIRED and self.now < self._expiry[self._lock_of[number]]:
                raise Violation(f"lock {self._lock_of[number]} was revoked before it expired")
            self.sockets[connection].down.send((number, body))

    def check_idle(self) -> None:
        """Also check that the backups have exactly the leader's state."""
        super().check_idle()
        check_empty(*(self.nodes[node].front for node in self._live))
        state = dict(self.switchboard.journal.records())
        assert ("table", TABLE) in state
        for node in self._roster.companies[0].backups:
            copy = self.nodes[node].host._ledger._copies[0]
            if wrong := {key for key, _ in state.items() ^ copy.items()} - {("clock",)}:
                raise Violation(f"node {node} has wrong records: {wrong}")
