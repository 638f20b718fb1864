"""Decides when a node may expel the members that it cannot reach, which may include the coordinator.

The coordinator is the member with the lowest number.  A node that has lost its links to all lower members is
a *candidate*, and becomes the coordinator by removing them from the head in etcd.  That compare-and-swap
alone keeps two coordinators from acting.  The rest of this module makes the larger side of a partition win
(ordering rule 36):

* After each loss, the coordinator or candidate canvasses its peers.  A node supports only the lowest member
  that it can reach.  With half of the members, the canvasser acts immediately.
* Every node reports its lost links in etcd, where the nodes at the other ends see the report.
* A minority acts only if etcd has shown its report for a while and no other side has expelled it.

This module does no I/O.
"""

from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec

from dsm.manager.metadata.journal import (
    HEAD,
    Changes,
    Entries,
    EtcdJournal,
    EtcdRequest,
    Head,
    SendToEtcd,
    below,
    head_of,
    swap_head,
)

_ELECTION = "election/"
REPORTS = "election/lost/"
TICK_S = 0.1
#: How long a minority waits if the other members are silent.
_SILENT_TICKS = 8
#: How long it waits if a larger side has reported in etcd.
_CONTESTED_TICKS = 100
#: How often a node checks etcd while it can reach all members.
_IDLE_TICKS = 10
#: A minority that cannot reach etcd for this long assumes that it has been expelled.
_ISOLATED_TICKS = 200
_ISOLATED = "it can reach neither etcd nor half of the nodes"
_EXPELLED = "the other nodes have declared it dead"
_EXPIRED = "a node was lost while etcd had no metadata for this cluster, because its keys had expired"


class ElectionEffects(Protocol):
    """What an `Election` asks of its node."""

    def canvass(self, node: int, ballot: int) -> None:
        """Send a message that calls `Election.canvassed` on a peer."""

    def support(self, node: int, ballot: int) -> None:
        """Send a message that calls `Election.supported` on a peer."""

    def disconnect(self, node: int) -> None:
        """Close the link to a peer that has closed its end, and call `Election.lose`."""

    def take_role(self, journal: EtcdJournal) -> None:
        """Become the coordinator of the journal's members."""

    def expel(self, nodes: list[int]) -> None:
        """As the coordinator, declare members dead."""

    def shut_down(self, reason: str) -> None:
        """End this node."""

    def soon(self, callback: Callable[[], None]) -> None:
        """Run a callback after the current event."""


class Election:
    """One node's part in choosing the coordinator and the surviving members."""

    def __init__(self, node: int, members: Iterable[int], send: SendToEtcd, effects: ElectionEffects) -> None:
        self._node = node
        self._members = set(members)
        self._send = send
        self._effects = effects
        #: Nodes whose links have closed.  A link never opens again.
        self._lost: set[int] = set()
        #: Lost nodes that announced their exit, and so cannot be on the other side of a partition.
        self.left: set[int] = set()
        self._expelled: set[int] = set()
        #: The number of this node's latest canvass, and the nodes that have answered it.
        self._ballot = 0
        self._supporters = {node}
        #: The unanswered canvass of each peer.
        self._canvassers: dict[int, int] = {}
        #: The lost links of each node, as last read from etcd.
        self._reports: dict[int, set[int]] = {}
        self._ticks = 0
        #: For how many ticks this node has been in a minority without an answer from etcd.
        self._isolated = 0
        #: For how many ticks of this ballot etcd has kept answering with this node's report.
        self._waited = 0
        self._is_surveying = self._is_outdated = self._is_claiming = self._has_expired = False
        #: Set while this node is the coordinator.
        self._journal: EtcdJournal | None = None

    def open_journal(self, entries: Entries) -> EtcdJournal:
        """Start writing as the coordinator.  The founder of a cluster calls this without entries."""
        self._journal = EtcdJournal(self._send, self._effects.soon, entries, self._refused)
        return self._journal

    # -- events ------------------------------------------------------------------------------------------

    def set_members(self, nodes: Iterable[int]) -> None:
        """Adopt the members that a coordinator has announced."""
        before, self._members = self._members, set(nodes)
        if before != self._members:
            self._begin_ballot()

    def lose(self, node: int, has_left: bool = False) -> None:
        """Handle a link that has closed."""
        if node not in self._lost:
            self._lost.add(node)
            if has_left:
                self.left.add(node)
            self._begin_ballot()
            self.survey()

    def canvassed(self, node: int, ballot: int) -> None:
        """Support a peer, now or once it is the lowest member that this node can reach."""
        self._canvassers[node] = ballot
        self._act()

    def supported(self, node: int, ballot: int) -> None:
        """Count a peer's support, unless it predates the latest loss."""
        if ballot == self._ballot:
            self._supporters.add(node)
            self._act()

    def tick(self) -> None:
        """Advance the time by `TICK_S`."""
        self._ticks += 1
        if 2 * len(self._reachable) < len(self._members - self.left):
            self._isolated += 1
            if self._isolated > _ISOLATED_TICKS:
                self._effects.shut_down(_ISOLATED)
        if self._is_surveying:
            return
        if self._missing and self._is_reported:
            self._waited += 1
        if self._missing or self._ticks % _IDLE_TICKS == 0:
            self.survey()

    # -- reports -----------------------------------------------------------------------------------------

    @property
    def _missing(self) -> set[int]:
        return self._members & self._lost

    @property
    def _reachable(self) -> set[int]:
        return self._members - self._lost

    @property
    def _is_reported(self) -> bool:
        return self._reports.get(self._node, set()) == self._lost

    def survey(self) -> None:
        """Report this node's lost links, and read the head and the other reports."""
        self._is_outdated = self._is_surveying
        if not self._is_surveying:
            self._is_surveying = True
            report: Changes = {f"{REPORTS}{self._node}": msgspec.json.encode(sorted(self._lost))}
            self._send(EtcdRequest(_ELECTION, {} if self._is_reported else report), self._surveyed)

    def _surveyed(self, entries: Entries | None) -> None:
        self._is_surveying = False
        if entries is None:
            self._waited = 0
        elif self._is_member(head_of(entries)):
            self._isolated = 0
            reports = below(REPORTS, entries).items()
            self._reports = {int(node): msgspec.json.decode(lost, type=set[int]) for node, lost in reports}
            for node in sorted(self._reachable):
                if self._node in self._reports.get(node, ()):
                    self._effects.disconnect(node)
            self._act()
        if self._is_outdated:
            self.survey()

    def _is_member(self, head: Head) -> bool:
        """Return whether the head lists this node; shut down if it never will again."""
        if self._node in head.members:
            return True
        if head.members:
            self._effects.shut_down(_EXPELLED)
        elif self._journal is not None:
            self._journal.touch()  # etcd refuses this write if the keys have expired
        elif min(self._members) in self._lost:
            self._effects.shut_down(_EXPIRED)
        return False

    # -- decisions ---------------------------------------------------------------------------------------

    def _begin_ballot(self) -> None:
        self._ballot += 1
        self._supporters = {self._node}
        self._waited = 0
        if (self._missing or self._has_expired) and min(self._reachable) == self._node:
            for node in sorted(self._reachable - {self._node}):
                self._effects.canvass(node, self._ballot)
        self._act()

    def _act(self) -> None:
        lowest = min(self._reachable)
        if lowest in self._canvassers:
            self._effects.support(lowest, self._canvassers.pop(lowest))
        nodes = self._missing - self._expelled
        if self._has_expired:
            self._restore()
        elif nodes and lowest == self._node and self._has_mandate():
            if self._journal is not None:
                self._expelled |= nodes
                self._effects.expel(sorted(nodes))
            elif not self._is_claiming:
                self._is_claiming = True
                self._send(EtcdRequest("", {}), self._claim)

    def _has_mandate(self) -> bool:
        """Return whether this node may expel the members that it has lost (ordering rule 36)."""
        side = len(self._supporters)
        if self._missing <= self.left or 2 * side >= len(self._members - self.left):
            return True
        reports = [self._reports.get(node, set()) for node in self._missing - self.left]
        is_contested = any(self._node in lost and len(self._members - lost) > side for lost in reports)
        timeout_ticks = _CONTESTED_TICKS if is_contested else _SILENT_TICKS
        return self._supporters >= self._reachable and self._waited >= timeout_ticks

    def _claim(self, entries: Entries | None) -> None:
        """Become the coordinator, unless `entries` are outdated.  The next survey retries."""
        if entries is None or not self._is_member(old := head_of(entries)) or not self._has_mandate():
            self._is_claiming = False
            return
        new = Head(tuple(node for node in old.members if node not in self._lost), old.serial + 1, old.staged)

        def swapped(head: Head) -> None:
            self._is_claiming = False
            if head == new:
                self._expelled = self._members - set(new.members)
                self._effects.take_role(self.open_journal({**entries, HEAD: new.encode()}))
                self._act()

        swap_head(self._send, old, new, {}, swapped)

    def _refused(self, head: Head) -> None:
        if head.serial:
            self._effects.shut_down(_EXPELLED)
        else:
            self._has_expired = True
            self._begin_ballot()

    def _restore(self) -> None:
        """Write expired keys again, once every member has confirmed that it did not take over."""
        assert self._journal is not None
        if self._missing:
            self._effects.shut_down(_EXPIRED)
        elif self._supporters >= self._members:
            self._has_expired = False
            self._journal.rewrite()
