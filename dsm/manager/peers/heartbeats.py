"""Notices silent nodes quickly in a cluster with replicas, so that their backups can take over.

Silence is counted in ticks, not in seconds.  If this node was stopped too, as after Ctrl-Z, the whole pause
counts as one tick.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm.base.limits import FAILURE_TIMEOUT_S
from dsm.manager.peers.messaging import Messenger
from dsm.protocol.replication.planning import survives
from dsm.protocol.wire.membership import MetaKind
from dsm.system.loop import CallLater

#: Ticks in one timeout.
TICKS = 10


class Heartbeats:
    """Sends heartbeats, and closes the links to nodes that have sent nothing for a while.

    Parameters
    ----------
    members
        Links, live nodes and companies.
    call_later
        Schedules a callback on the event loop.
    timeout_s
        Length of the silence after which a node is reported; 0 for never.
    is_essential
        Returns whether the loss of a node would end the cluster.
    """

    def __init__(
        self,
        members: Messenger,
        call_later: CallLater,
        timeout_s: float,
        is_essential: Callable[[int], bool],
    ) -> None:
        self._members = members
        self._call_later = call_later
        self._timeout_s = timeout_s
        self._is_essential = is_essential
        #: Node -> the bytes received from it, and the number of ticks since that number last changed.
        self._heard: dict[int, tuple[int, int]] = {}
        members.on(MetaKind.HEARTBEAT, lambda link, request, body: None)

    def tick(self) -> None:
        """Send heartbeats and check for silence, then schedule the next tick."""
        # Other nodes may use the default timeout, so a longer one must not make heartbeats rarer.
        period_s = min(self._timeout_s or FAILURE_TIMEOUT_S, FAILURE_TIMEOUT_S) / TICKS
        self._call_later(period_s, self.tick)
        members = self._members
        heard, self._heard = self._heard, {}
        for node in members.links.keys() & members.nodes:
            link = members.links[node]
            if not link.sending:
                members.send(link, MetaKind.HEARTBEAT)
            count, ticks = heard.get(node, (-1, 0))
            self._heard[node] = link.traffic.bytes_in, ticks + 1 if count == link.traffic.bytes_in else 0
        if self._timeout_s:
            self._drop_silent(round(self._timeout_s / period_s))

    def _drop_silent(self, limit: int) -> None:
        """Close the links to silent nodes, provided that the other nodes can take over all their data."""
        members = self._members
        silent = [node for node, (_, ticks) in self._heard.items() if ticks >= limit]
        if not silent:
            return
        # Nodes that failed together reach the limit a few ticks apart, so half of it makes a node suspect.
        healthy = {members.node} | {node for node, (_, ticks) in self._heard.items() if ticks < limit // 2}
        suspects = set(members.nodes) - healthy
        if any(map(self._is_essential, suspects)) or not survives(members.group_config, healthy):
            return
        for node in silent:
            if node in members.links:
                members.links[node].lose(
                    f"it has been silent for {self._timeout_s:g} s (DSM_FAILURE_TIMEOUT)"
                )
