"""Notices silent nodes quickly in a cluster with replicas, so that their backups can take over.

The event loop sends heartbeats on the links.  When they stop, the peer's `Watchdog` shows whether it is only
busy.  A busy node gets more time, but not forever, because it may be in an endless loop.

After a network outage, TCP's back-off can keep both connections silent for as long again.  So before a node
is dropped, a *probe* tries a new connection, which has no back-off.  A node that answers counts as busy.

Silence is counted in ticks, not in seconds.  If this node was stopped too, as after Ctrl-Z, the whole pause
counts as one tick.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import msgspec

from dsm.base.limits import FAILURE_TIMEOUT_S
from dsm.manager.peers.messaging import Messenger
from dsm.manager.peers.watchdog import Watchdog
from dsm.protocol.replication.planning import survives
from dsm.protocol.wire.membership import MetaKind
from dsm.system.loop import CallLater

#: Ticks in one timeout.
TICKS = 10
#: A node that is busy for this many timeouts without a message is stuck.  By default, that is sooner than
#: page faults time out.
BUSY_TIMEOUTS = 15
#: Probes in consecutive ticks.  A silence begins up to a tick before its outage, so only the second probe is
#: sure to start a whole timeout after that.
PROBES = 2
#: Ticks without a report that the phase of the two watchdogs cannot explain.
_GAP_TICKS = 2


class _Silence(msgspec.Struct):
    """The time since a link last received anything."""

    bytes_in: int
    #: The ticks without a report from the peer's watchdog, and those of them that preceded a message.
    unreported: int
    excused: int
    ticks: int = 0
    #: The ticks since the peer was last known to be busy.
    unexplained: int = 0
    #: True if the watchdog's reports have paused too, as they do in an outage.
    may_be_outage: bool = False
    #: The ticks at the limit in which the peer has not answered a probe.
    probes: int = 0

    @property
    def weight(self) -> int:
        """The ticks that count towards the timeout."""
        return max(self.unexplained, self.ticks // BUSY_TIMEOUTS)

    def explain(self) -> None:
        """Note that the peer is alive."""
        self.unexplained = self.probes = 0
        self.excused = max(0, self.unreported)


@dataclass(eq=False, repr=False)
class Heartbeats:
    """Sends heartbeats, and closes the links to nodes that have sent nothing for a while."""

    #: Links, live nodes and companies.
    _members: Messenger
    #: Exchanges reports with the other nodes, even while the loop is busy.
    _watchdog: Watchdog
    #: Schedules a callback on the event loop.
    _call_later: CallLater
    #: Length of the silence after which a node is reported; None for never.
    _timeout_s: float | None
    #: Returns whether the loss of a node would end the cluster.
    _is_essential: Callable[[int], bool]

    def __post_init__(self) -> None:
        # Other nodes may use the default timeout, so a longer one must not make heartbeats rarer.
        self._period_s = min(self._timeout_s or FAILURE_TIMEOUT_S, FAILURE_TIMEOUT_S) / TICKS
        self._limit = None if self._timeout_s is None else round(self._timeout_s / self._period_s)
        self._silences: dict[int, _Silence] = {}
        self._members.on(MetaKind.HEARTBEAT, lambda link, request, body: None)

    def start(self) -> None:
        """Start the watchdog and the ticks."""
        self._watchdog.start(self._period_s)
        self.tick()

    def tick(self) -> None:
        """Send heartbeats and check for silence, then schedule the next tick."""
        self._call_later(self._period_s, self.tick)
        self._watchdog.feed()
        members = self._members
        links = {node: members.links[node] for node in members.links.keys() & members.nodes}
        for link in links.values():
            if not link.sending:
                members.send(link, MetaKind.HEARTBEAT)
        self._silences = {node: self._measure(node, link.traffic.bytes_in) for node, link in links.items()}
        for node in self._replaceable():
            self._probe_or_drop(node, self._silences[node])

    def _measure(self, node: int, bytes_in: int) -> _Silence:
        silence, is_busy = self._silences.get(node), self._watchdog.take_busy(node)
        unreported = self._watchdog.silence(node)
        if silence is None or silence.bytes_in != bytes_in:
            return _Silence(bytes_in, unreported, max(0, silence.unreported) if silence else 0)
        silence.ticks += 1
        silence.unreported = unreported
        silence.may_be_outage |= unreported >= _GAP_TICKS
        if is_busy or unreported < 0:  # a node that has just joined may be too busy to connect its watchdog
            silence.unexplained = silence.probes = 0
        else:
            silence.unexplained += 1
        # The watchdog keeps counting while this loop is busy.  But the first tick after such work may come
        # before the link is read.
        if silence.ticks > 1:
            silence.unexplained = max(silence.unexplained, unreported - silence.excused)
        return silence

    def _replaceable(self) -> list[int]:
        """Return the nodes at the limit, provided that the other nodes can take over all their data."""
        members, limit = self._members, self._limit
        if limit is None:
            return []
        silent = [node for node, silence in self._silences.items() if silence.weight >= limit]
        if not silent:
            return []
        # Nodes that failed together reach the limit a few ticks apart, so half of it makes a node suspect.
        healthy = {members.node} | {
            node for node, silence in self._silences.items() if silence.weight < limit // 2
        }
        suspects = set(members.nodes) - healthy
        if any(map(self._is_essential, suspects)) or not survives(members.group_config, healthy):
            return []
        return silent

    def _probe_or_drop(self, node: int, silence: _Silence) -> None:
        assert self._limit is not None and self._timeout_s is not None
        if silence.unexplained < self._limit:
            self._drop(node, f"stuck for {self._timeout_s * BUSY_TIMEOUTS:g}")
        elif not silence.may_be_outage or silence.probes >= PROBES:
            self._drop(node, f"silent for {self._timeout_s:g}")
        else:
            silence.probes += 1
            self._watchdog.probe(node, PROBES * self._period_s, silence.explain)
            if silence.probes == PROBES:  # workers are waiting, so do not give it a whole tick
                self._call_later(self._period_s / 2, partial(self._drop_if_unanswered, node, silence))

    def _drop_if_unanswered(self, node: int, silence: _Silence) -> None:
        link = self._members.links.get(node)
        if link and link.traffic.bytes_in == silence.bytes_in and node in self._replaceable():
            self._probe_or_drop(node, silence)

    def _drop(self, node: int, state: str) -> None:
        if link := self._members.links.get(node):
            link.lose(f"it has been {state} s (DSM_FAILURE_TIMEOUT)")
