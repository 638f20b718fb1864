"""Decides how much memory this node may use.

The *limit* is DSM_MEMORY or a share of the machine or cgroup.  An access fails if it cannot be served within
the limit.  The *target* drops below the limit while the machine or cgroup is short of memory.  The node
evicts what it can to reach the target, but no access fails because of it.
"""

import time
from collections import Counter
from collections.abc import Callable, Sized

from dsm.base.limits import MIN_MEMORY_BYTES
from dsm.manager.events import Event
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.messaging import Sender
from dsm.protocol.wire.membership import MemorySource, MetaKind
from dsm.protocol.wire.monitoring.status import MemoryStatus
from dsm.system.capacity import Capacity
from dsm.system.loop import CallLater
from dsm.system.processes import proc

#: The limit of a node with ``--memory 0``.
UNLIMITED = 1 << 62
#: Seconds between two samples of free memory and stalls.
_SAMPLE_S = 1.0
#: The node shrinks if processes wait for memory for more than this fraction of the time.
_STALLED = 0.1
#: The nodes try to leave a twentieth of the memory free, but no more than this.
_MAX_MARGIN = 1 << 30


class MemoryLimit:
    """The memory limit and target of one node.

    Parameters
    ----------
    setting
        DSM_MEMORY in bytes: 0 for no limit, None for the default.
    capacity
        The machine or cgroup.
    used
        Returns how many bytes the node holds in memory.
    """

    def __init__(self, setting: int | None, capacity: Capacity, used: Callable[[], int]) -> None:
        self._setting = setting
        self.capacity = capacity
        #: The nodes that share `capacity`, including this one, and this node's workers.
        self._nodes = self._workers = 1
        #: Bytes that this node used, and that all nodes could still take, at the last sample.
        self._sampled_use, self._spare = 0, UNLIMITED
        #: The node's use when the stalls began, and how many eighths of it the node has to free.
        self._stalled_use = self._eighths = 0
        self.limit = self.target = 0
        #: Called when `limit` or `target` has changed.
        self.on_change: Event[[]] = Event()
        self.used = used
        self._update()

    def divide(self, nodes: int, workers: int) -> None:
        """Set how many nodes share the machine or cgroup, and how many workers this node has."""
        self._nodes, self._workers = nodes, max(1, workers)
        self._update()

    def observe(self, available: int, stalled: float) -> None:
        """Adjust the target to the available bytes, and to the fraction of time lost in stalls."""
        total = self.capacity.total
        self._sampled_use, self._spare = self.used(), available - min(total // 20, _MAX_MARGIN)
        # With plenty of memory available, the stalls come from another cgroup or from reading files.
        if stalled > _STALLED and available < total // 2:
            if not self._eighths:
                self._stalled_use = self._sampled_use
            self._eighths = min(self._eighths + 2, 6)
        elif self._eighths:
            self._eighths -= 1
        self._update()

    def status(self) -> MemoryStatus:
        """Return the node's use, limit and target."""
        if self.limit == UNLIMITED:
            return MemoryStatus(self.used())
        return MemoryStatus(self.used(), self.limit, self.target)

    def _update(self) -> None:
        limit = target = UNLIMITED
        if self._setting != 0:
            limit = self._setting or max(self.capacity.share(self._nodes, self._workers), MIN_MEMORY_BYTES)
            target = min(limit, self._sampled_use + self._spare // self._nodes)
            if self._eighths:
                target = min(target, self._stalled_use * (8 - self._eighths) // 8)
            target = max(target, MIN_MEMORY_BYTES)
        if (limit, target) != (self.limit, self.target):
            self.limit, self.target = limit, target
            self.on_change()


class MemoryWatch:
    """Keeps a memory limit up to date: counts the nodes that share its memory, and samples that memory."""

    def __init__(
        self, memory_limit: MemoryLimit, members: Membership, workers: Sized, call_later: CallLater
    ) -> None:
        self._memory_limit = memory_limit
        self._members = members
        self._workers = workers
        self._call_later = call_later
        self._source = MemorySource(proc.host_identity(), memory_limit.capacity.cgroup_id())
        #: The nodes that know this node's source, and the sources of the nodes that have sent theirs.
        self._told: set[int] = set()
        self._sources: dict[int, MemorySource] = {}
        #: In a large cluster, only the coordinator hears from all nodes.  It reports how many share a source.
        self._reported: dict[int, int] = {}
        self._sharers = 1
        self._sampled_at, self._stalled_s = time.monotonic(), memory_limit.capacity.stalled_s()
        members.on(MetaKind.MEMORY_SOURCE, lambda link, _, source: self._heard(link.node, source))
        members.on(MetaKind.MEMORY_SHARERS, lambda link, _, count: self._counted(count), Sender.COORDINATOR)
        members.on_adopted.subscribe(self._members_changed)
        members.on_node_lost.subscribe(self._forget)
        #: Called after each sample.  A second timer would interrupt the fast path twice as often.
        self.on_sample: Event[[]] = Event()
        self._sample()

    def recount(self) -> None:
        """Divide the memory again, after nodes or workers have come or gone."""
        linked = sum(self._sources.get(node) == self._source for node in self._members.links)
        self._memory_limit.divide(max(1 + linked, self._sharers), len(self._workers))

    def _counted(self, sharers: int) -> None:
        self._sharers = sharers
        self.recount()

    def _report_sharers(self) -> None:
        members = self._members
        sources = {node: source for node, source in self._sources.items() if node in members.links}
        counts = Counter([self._source, *sources.values()])
        for node, source in sources.items():
            if self._reported.get(node, 1) != counts[source]:
                self._reported[node] = counts[source]
                members.send(members.links[node], MetaKind.MEMORY_SHARERS, number=counts[source])

    def _members_changed(self) -> None:
        members = self._members
        for node in (members.links.keys() & members.nodes) - self._told:
            self._told.add(node)
            members.send(members.links[node], MetaKind.MEMORY_SOURCE, self._source)
        if members.node == members.coordinator and members.decided > members.mesh and not members.etcd:
            self._report_sharers()
        self.recount()

    def _forget(self, node: int) -> None:
        self._told.discard(node)
        self._sources.pop(node, None)
        self._reported.pop(node, None)

    def _heard(self, node: int, source: MemorySource) -> None:
        self._sources[node] = source
        self._members_changed()

    def _sample(self) -> None:
        capacity = self._memory_limit.capacity
        now, stalled_s, stalled = time.monotonic(), capacity.stalled_s(), 0.0
        if stalled_s is not None and self._stalled_s is not None:
            stalled = (stalled_s - self._stalled_s) / max(now - self._sampled_at, _SAMPLE_S)
        self._sampled_at, self._stalled_s = now, stalled_s
        self._memory_limit.observe(capacity.available(), stalled)
        self.on_sample()
        self._call_later(_SAMPLE_S, self._sample)
