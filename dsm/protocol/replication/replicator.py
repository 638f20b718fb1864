"""Replicates the state of a node's services: pages, synchronization objects, heaps and the store.

On a leader, a service calls `Replicator.record` for each change, and holds back every message that reveals
the change until `Replicator.when_safe` calls back (ordering rule 20).  On a backup, the replicator passes the
changes to the same service.  The replicator does not interpret them.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Protocol

from dsm.base.limits import FILL_STEP_BYTES
from dsm.errors import WireError
from dsm.protocol.replication.chain import Chain
from dsm.protocol.wire.companies import NO_LEADER, ChainKind, ChainMessage, Company, GroupConfig, Topic


class Replicated(Protocol):
    """A service whose state survives the loss of its node."""

    def snapshot(self, company: int) -> Iterator[bytes]:
        """On the leader: yield changes that rebuild the company's state on a new backup.

        The leader keeps working between two parts, and the new backup applies those changes too.  So each
        part must be current when it is yielded, and must overwrite whatever the backup has for that part.
        """

    def apply(self, company: int, change: bytes) -> None:
        """On a backup: apply a change or a part of a snapshot; raise `WireError` if it is malformed."""

    def forget(self, company: int) -> None:
        """On a backup: delete the copy, if there is one."""

    def take_over(self, company: int) -> None:
        """Start serving the company from the copy, because this node is now its leader."""


class Replicator:
    """This node's part in all companies.

    Parameters
    ----------
    node
        This node's number.
    send
        ``send(node, message)`` queues a message for another node.
    report_filled
        ``report_filled(company, term)`` tells the coordinator that the new backups are complete.  It must not
        call `update` before it returns.
    """

    def __init__(
        self, node: int, send: Callable[[int, ChainMessage], None], report_filled: Callable[[int, int], None]
    ) -> None:
        self.node = node
        self.group_config = GroupConfig()
        #: Called with the number of each company whose leader has died, after any `take_over`.
        self.on_new_leader: list[Callable[[int], None]] = []
        #: Called when the cluster gets its first replicas, before any `snapshot`.
        self.on_enabled: list[Callable[[], None]] = []
        #: Called with each new, empty company of which this node is a complete backup without a snapshot.
        self.on_founded: list[Callable[[int], None]] = []
        self._send = send
        self._report_filled = report_filled
        self._services: dict[int, Replicated] = {}
        self._companies: dict[int, Company] = {}
        #: The companies that this node is a member of.
        self._chains: dict[int, Chain] = {}
        #: Company that this node leads -> (position, callback), in ascending order.
        self._waiting: dict[int, deque[tuple[int, Callable[[], None]]]] = {}
        #: For each company in which this node is a new backup: whether this term's fill has begun.
        self._filling: dict[int, bool] = {}
        #: True while this node's own company must not fill backups.
        self._is_fill_held = False

    def register(self, topic: Topic, service: Replicated) -> None:
        """Add a service, before the first `update`."""
        self._services = dict(sorted({**self._services, topic: service}.items()))

    def leader(self, company: int) -> int:
        """Return the node that serves a company; if the company is lost, its dead founder."""
        found = self._companies.get(company)
        return company if found is None or found.leader == NO_LEADER else found.leader

    def is_lost(self, company: int) -> bool:
        """Return whether a company existed and has no leader.  A node that failed to join has no company."""
        return company in self._companies and self._companies[company].leader == NO_LEADER

    # -- the leader --------------------------------------------------------------------------------------

    def has_backups(self, company: int) -> bool:
        """Return whether a company that this node leads needs `record`."""
        chain = self._chains.get(company)
        return chain is not None and chain.next is not None

    def is_congested(self, company: int) -> bool:
        """Return whether bulk work should wait for `when_safe` before it records more."""
        return company in self._chains and self._chains[company].is_congested

    def record(self, company: int, topic: Topic, change: bytes) -> None:
        """Send a change of at most `MAX_CHANGE_BYTES` to the backups.  Each applies all of it or nothing."""
        if self.has_backups(company):
            self._chains[company].append(ChainKind.CHANGE, topic, change)

    def when_safe(self, company: int, then: Callable[[], None]) -> None:
        """Call `then` once all backups have every change recorded so far, possibly before this returns.

        The callbacks of one company run in the order in which they were added.
        """
        chain = self._chains.get(company)
        if chain is None or (chain.safe == chain.last and not self._waiting.get(company)):
            then()
        else:
            self._waiting.setdefault(company, deque()).append((chain.last, then))

    def _call_waiting(self, company: int) -> None:
        waiting, chain = self._waiting.get(company), self._chains[company]
        while waiting and waiting[0][0] <= chain.safe:
            waiting.popleft()[1]()

    def hold_fill(self) -> None:
        """From `on_enabled`: postpone filling the backups of this node's own company until `resume_fill`."""
        self._is_fill_held = True

    def resume_fill(self) -> None:
        """End `hold_fill`.  Do not call this during `update`."""
        self._is_fill_held = False
        if self._companies[self.node].filling:
            self._begin_fill(self._companies[self.node])

    def _begin_fill(self, company: Company) -> None:
        number = company.number
        if self._is_fill_held and number == self.node:
            return
        self._chains[number].append(ChainKind.BEGIN_FILL, payload=_fill_mark(company))
        parts = ((topic, part) for topic, each in self._services.items() for part in each.snapshot(number))
        self._fill(company, parts)

    def _fill(self, company: Company, parts: Iterator[tuple[int, bytes]]) -> None:
        """Send the next step of a snapshot.  Steps are small, because other changes queue behind them."""
        chain = self._chains[company.number]
        if chain.company.term != company.term:
            return
        size = 0
        for topic, part in parts:
            chain.append(ChainKind.FILL, topic, part)
            size += len(part)
            if size >= FILL_STEP_BYTES or chain.is_congested:
                self.when_safe(company.number, partial(self._fill, company, parts))
                return
        self.when_safe(company.number, partial(self._report_filled, company.number, company.term))

    # -- inputs ------------------------------------------------------------------------------------------

    def update(self, group_config: GroupConfig) -> None:
        """Adopt the group configuration of a new epoch."""
        old, was_enabled = self._companies, self.group_config.replicas > 0
        self.group_config = group_config
        self._companies = {company.number: company for company in group_config.companies}
        changed = [c for c in group_config.companies if c.number not in old or old[c.number].term != c.term]
        moved = [c for c in changed if c.leader != (old[c.number].leader if c.number in old else c.number)]
        for company in changed:
            self._begin_term(company)
        if group_config.replicas and not was_enabled:
            for enabled in self.on_enabled:
                enabled()
        for service in self._services.values():
            for company in moved:
                if company.leader == self.node:
                    service.take_over(company.number)
        for company in moved:
            for new_leader in self.on_new_leader:
                new_leader(company.number)
        for company in changed:
            if company.leader == self.node:
                self._call_waiting(company.number)
                if company.filling:
                    self._begin_fill(company)

    def _begin_term(self, company: Company) -> None:
        number = company.number
        self._filling.pop(number, None)
        is_complete = self.node in (company.leader, *company.backups)
        if not is_complete and number in self._chains:
            del self._chains[number]
            for service in self._services.values():
                service.forget(number)
        if number in self._chains:
            self._chains[number].begin_term(company)
        elif self.node in company.chain:
            self._chains[number] = Chain(self.node, company, self._send)
            if not is_complete:
                self._filling[number] = False
            elif number != self.node:
                for founded in self.on_founded:
                    founded(number)

    def receive(self, sender: int, message: ChainMessage) -> None:
        """Handle a message from a neighbour in a chain; raise `WireError` if it is invalid."""
        number = message.company
        chain = self._chains.get(number)
        if chain is None or message.term != chain.company.term:  # ordering rule 23
            return
        if message.kind == ChainKind.SAFE:
            chain.acknowledged(sender, message.position)
            self._call_waiting(number)
        elif chain.receive(sender, message):
            self._apply(chain.company, message)

    def _apply(self, company: Company, entry: ChainMessage) -> None:
        number = company.number
        if entry.kind == ChainKind.BEGIN_FILL:
            if number in self._filling and entry.payload == _fill_mark(company):
                self._filling[number] = True
        elif self._filling.get(number, entry.kind == ChainKind.CHANGE):
            if entry.topic not in self._services:
                raise WireError(f"a change of company {number} has the unknown topic {entry.topic}")
            self._services[entry.topic].apply(number, entry.payload)


def _fill_mark(company: Company) -> bytes:
    """Return the payload that distinguishes this term's BEGIN_FILL from repetitions of earlier ones."""
    return company.term.to_bytes(4, "little")
