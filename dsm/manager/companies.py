"""Connects this node's replicator to the links, and keeps the roster on the coordinator."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dsm.companies.planning import plan
from dsm.companies.replicator import Replicator
from dsm.manager.link import Inbox, Link
from dsm.manager.membership import Membership
from dsm.manager.metadata.store import MetadataStore
from dsm.manager.rpc import CoordinatorClient
from dsm.wire import membership as meta
from dsm.wire.companies import ChainMessage, Roster
from dsm.wire.header import Family, Fields, pack

_CHAIN = int(Family.CHAIN)


def connect_replicator(
    members: Membership,
    inbox: Inbox,
    client: CoordinatorClient,
    call_later: Callable[[float, Callable[[], None]], None],
) -> Replicator:
    """Return a replicator that exchanges messages over this node's links."""

    def send(node: int, message: ChainMessage) -> None:
        link = members.links.get(node)
        if link is not None:
            kind, company, term, position, topic, payload = message
            header = pack(
                _CHAIN, kind, 0, members.node, members.epoch, len(payload), company, topic, term, position, 0
            )
            link.send(header, payload or None)

    def receive(link: Link, fields: Fields, payload: memoryview) -> None:
        _, _, _, kind, _, _, _, _, company, topic, term, position, _ = fields
        replicator.receive(link.node, ChainMessage(kind, company, term, position, topic, bytes(payload)))

    def report_filled(company: int, term: int) -> None:
        call_later(0, lambda: client.ask(-1, meta.BackupsFilled(company, term), lambda reply: None))

    replicator = Replicator(members.node, send, report_filled)
    inbox.families[_CHAIN] = receive
    return replicator


class RosterKeeper:
    """The coordinator's decisions about companies.

    Parameters
    ----------
    store
        Records the roster.
    members
        Live nodes.
    announce
        Sends the members and the stored roster to every node.
    """

    def __init__(self, store: MetadataStore, members: Membership, announce: Callable[[], None]) -> None:
        self._store = store
        self._members = members
        self._announce = announce
        #: Callbacks that wait until no company is filling a backup.
        self._waiting: list[Callable[[], None]] = []

    def replan(self, roster: Roster | None = None, filled: int | None = None) -> None:
        """Begin and announce a new epoch, after the members have changed or to adopt an edited `roster`."""
        store = self._store
        hosts = {each.node: each.host for each in store.members() if each.node in self._members.nodes}
        planned = plan(roster or store.roster(), hosts, filled)
        if planned != store.roster():
            store.set_roster(planned)
        self._announce()
        waiting, self._waiting = self._waiting, []
        for then in waiting:
            self.when_complete(then)

    def filled(self, number: int, term: int) -> None:
        """Accept a company's new backups as complete, unless its term has changed since."""
        if any((each.number, each.term) == (number, term) for each in self._store.roster().companies):
            self.replan(filled=number)

    def when_complete(self, then: Callable[[], None]) -> None:
        """Call `then` once every company's backups are complete, possibly before this returns."""
        if any(company.filling for company in self._store.roster().companies):
            self._waiting.append(then)
        else:
            then()

    def require(self, replicas: int, then: Callable[[], None]) -> None:
        """Give every company at least `replicas` backups, as far as there are nodes; then call `then`."""
        roster = self._store.roster()
        if replicas > roster.replicas:
            self._waiting.append(then)
            self.replan(replace(roster, replicas=replicas))
        elif replicas and self._waiting:
            self._waiting.append(then)
        else:
            then()
