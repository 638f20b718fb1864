"""What dead nodes and workers change under release consistency.

Without replicas, a page is lost if a dead node was its home.  Such a page is *tainted*: a remaining copy may
be old.  On every other page, survivors see all released writes.  A fault may also fail if a survivor believed
that the dead node was the home.

With replicas, no page is tainted, and a fault may fail only if a company is lost.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm.protocol.coherence.messages import Flag, Kind, Send, SendPages
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Op
from simulator.failures import Losses, SimulatedMembership
from simulator.release.truth import ReleaseTruth
from simulator.sync import RemoteCall, SyncCall, SyncTruth
from simulator.thread import Thread


class LivingTruth(SyncTruth):
    """The rules of `SyncTruth` for living threads.  A dead thread holds nothing."""

    def __init__(self, nodes: int) -> None:
        super().__init__(nodes)
        self.dead: set[int] = set()
        #: Even the death of a node without threads may break a barrier.
        self._has_deaths = False

    def dies(self, threads: list[Thread]) -> None:
        """Note the death of threads, which frees their locks."""
        numbers = {thread.number for thread in threads}
        self.dead |= numbers
        self._has_deaths = True
        for lock in [lock for lock, holder in self.holder.items() if holder in numbers]:
            del self.holder[lock]

    def begins(self, thread: int, call: SyncCall) -> None:
        """Note that a thread makes a call."""
        if thread not in self.dead:
            super().begins(thread, call)

    def ends(self, thread: int, call: SyncCall, began: int, now: int, result: int, parties: int) -> None:
        """Check a call that was answered with OK."""
        if thread not in self.dead and not (self._has_deaths and call.kind == Op.BARRIER_WAIT):
            super().ends(thread, call, began, now, result, parties)

    def at_home(self, ask: RemoteCall, replies: list[Reply]) -> None:
        """Check the order of waiting threads, as long as none has died."""
        if not self.dead:
            super().at_home(ask, replies)


_GIVING = (Kind.DATA, Kind.GRANT)


class ReleaseLosses(Losses):
    """The dead nodes, and the pages that may be lost with them."""

    #: Set by the cluster.
    membership: SimulatedMembership

    def __init__(self) -> None:
        super().__init__()
        #: Called with the number of each node that dies.
        self.watchers: list[Callable[[int], None]] = []
        #: (region, page) -> nodes, as bits, that some node believed to be the home when a node died.
        self._homes: dict[tuple[int, int], int] = {}

    def node_gone(self, node: int) -> None:
        """Taint the pages whose home dies with a node."""
        if self.is_gone(node):
            return
        super().node_gone(node)
        for watcher in self.watchers:
            watcher(node)
        if self.membership.group_config.replicas:
            return
        for engine in self.engines.values():
            for number, region in engine.fence.regions.items():
                for page in range(region.table.pages):
                    key = number, page
                    taken = 1 << region.placement.directory(page)
                    self._homes[key] = self._homes.get(key, 0) | taken
        for number, region in self.engines[node].fence.regions.items():
            truth = self.truths[number]
            mine = [page for page in range(region.table.pages) if self._is_homeless(number, page)]
            truth.tainted.update(mine)
            self.tally["homes lost"] += len(mine)

    def sends(self, sender: int, effect: Send | SendPages) -> None:
        """Note a message that is sent while some node is dead."""
        super().sends(sender, effect)
        if self.membership.group_config.replicas:
            return
        message = effect.message
        truth = self.truths[message.region]
        if message.flags & Flag.HOME and message.kind in _GIVING and self.is_gone(effect.node):
            for page in range(message.page, message.page + message.count):
                truth.tainted.add(page)
                self.tally["homes given to the dead"] += 1

    def _is_homeless(self, number: int, page: int) -> bool:
        """Whether no survivor is the home of a page."""
        regions = [e.fence.regions.get(number) for name, e in self.engines.items() if not self.is_gone(name)]
        return not any(region.placement.is_mine(page) for region in regions if region is not None)

    def may_be_lost(self, node: int, number: int, page: int) -> bool:
        """Whether a page may be reported as lost."""
        truth = self.truths[number]
        if not isinstance(truth, ReleaseTruth):
            return super().may_be_lost(node, number, page)
        if self.membership.group_config.replicas:
            return bool(self.membership.lost_companies)
        return page in truth.tainted or bool(self._homes.get((number, page), 0) & self.gone)
