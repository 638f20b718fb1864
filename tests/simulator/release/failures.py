"""What dead nodes and workers change under release consistency.

Survivors always see all released writes.  Without replicas, a fault may fail if the directory node has died,
or if no survivor has had access to the page at some time since a death.

With replicas, a fault may fail only if a company is lost.
"""

from __future__ import annotations

from collections.abc import Callable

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


class ReleaseLosses(Losses):
    """The dead nodes, and the pages that may be lost with them."""

    #: Set by the cluster.
    membership: SimulatedMembership

    def __init__(self) -> None:
        super().__init__()
        #: Called with the number of each node that dies.
        self.watchers: list[Callable[[int], None]] = []

    def node_gone(self, node: int) -> None:
        """Tell the watchers of a death."""
        if self.is_gone(node):
            return
        super().node_gone(node)
        for watcher in self.watchers:
            watcher(node)

    def may_be_lost(self, node: int, number: int, page: int) -> bool:
        """Whether a page may be reported as lost."""
        truth = self.truths[number]
        if not isinstance(truth, ReleaseTruth):
            return super().may_be_lost(node, number, page)
        if self.membership.group_config.replicas:
            return bool(self.membership.lost_companies)
        return page in truth.bare or self.has_dead_directory(node, number, page)
