"""Keeps track of the nodes that a job with replicas has lost, and explains the losses when the job ends."""

import os
from collections.abc import Iterator, Sequence

from dsm.base.settings import settings
from dsm.system.processes.manager_process import GroupConfigReport

#: The exit status of a job that lost a node, but whose other ranks succeeded.
SURVIVED_STATUS = os.EX_TEMPFAIL


class NodeLosses:
    """The launcher's view of the companies; `ranks` lists the ranks of each node."""

    def __init__(self, ranks: Sequence[range]) -> None:
        self.ranks = ranks
        self._has_etcd = settings.uses_etcd
        #: The newest report from any manager.  Its epoch is 0 until the cluster has replicas.
        self.report = GroupConfigReport()
        #: Nodes that an administrator has asked to leave.
        self.drained: set[int] = set()
        #: Lost node -> what happened to it.
        self.lost: dict[int, str] = {}
        #: The number of ranks that had not finished when their node was lost.
        self.unfinished = 0

    @property
    def has_replicas(self) -> bool:
        """Whether the cluster keeps backups."""
        return self.report.epoch > 0

    @property
    def is_protected(self) -> bool:
        """Whether all nodes have joined and their backups are complete."""
        return self.report.complete >= len(self.ranks)

    @property
    def is_fatal(self) -> bool:
        """Whether the cluster's metadata is lost."""
        return 0 in self.lost and not self._has_etcd

    def update(self, report: GroupConfigReport) -> None:
        """Record a manager's report."""
        self.report = max(self.report, report)
        self.drained = self.drained.intersection(self.report.dead).union(self.report.draining)

    def exit_status(self) -> int:
        """Return the job's status if no rank on a living node has failed."""
        if self.is_fatal or self.report.lost or len(self.lost) == len(self.ranks):
            return 1
        return SURVIVED_STATUS if self.lost else 0

    def describe(self, node: int) -> str:
        """Describe the loss of one node."""
        ranks = self.ranks[node]
        which = f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {ranks[0]} to {ranks[-1]}"
        return f"lost node {node} with {which}: {self.lost[node]}"

    def summary(self, has_finished: bool) -> Iterator[str]:
        """Yield the job's last lines; `has_finished` is True if the ranks on living nodes succeeded."""
        if self.is_fatal:
            yield (
                f"{self.describe(0)}. The job was stopped, because only node 0 had the cluster's metadata. "
                "Use --metadata etcd to survive the loss of any node"
            )
            return
        yield from map(self.describe, self.lost)
        if self.exit_status() == 1:
            yield "data was lost, because a node died with all its complete backups. Raise --replicas"
        elif self.lost and has_finished:
            size = sum(map(len, self.ranks))
            left = size - self.unfinished
            yield f"{left} of {size} ranks finished; exit status {SURVIVED_STATUS} reports the loss"
