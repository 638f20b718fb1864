"""The barrier of a group, whose parties are some of the job's ranks.

Each rank *joins* the barrier before any of them waits at it, so the home knows the group's workers.  No other
worker can take a rank's place.  Once one has departed, even normally, the barrier stays broken.
With replicas, it continues without the ranks of dead nodes, like the job's barrier.
"""

from collections.abc import Mapping
from typing import ClassVar

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.protocol.sync.barrier import BarrierState
from dsm.protocol.sync.queue import Departure, Waiter
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Op


class GroupBarrierState(BarrierState):
    """Missing ranks have their numbers in the job, for messages.  Lost ones have those in the group."""

    SAVED: ClassVar = BarrierState.SAVED | {
        "_joined": dict[tuple[int, int], tuple[int, int]],
        "_missing": dict[int, int],
        "_lost": tuple[int, ...] | None,
    }

    def __init__(self, info: SyncObject) -> None:
        super().__init__(info, {})
        self.operations[Op.BARRIER_JOIN] = self._join
        self._is_of_ranks = True
        #: (node, worker) -> its ranks in the group and in the job.
        self._joined: dict[tuple[int, int], tuple[int, int]] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no thread is waiting.  No later group has the same name."""
        return not self._waiting

    def _join(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        if a >= self._parties:
            return [self.reply(caller, Status.USAGE)]
        self._joined[caller.node, caller.owner[0]] = a, b
        return [self.reply(caller)]

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove workers.  With replicas, a worker is missing only once its node has outlived it."""
        replies = super().depart(departure)
        for worker in [each for each in self._joined if departure.includes(*each)]:
            if self._lost is None:
                replies += self._mark_missing(worker)
            elif departure.worker is None:
                rank, job_rank = self._joined.pop(worker)
                self._lost = tuple(sorted({*self._lost, rank}))
                self._missing = {each: node for each, node in self._missing.items() if each != job_rank}
            else:
                self.doubts[worker] = departure.cause
        return replies

    def outlived(self, node: int, worker: int) -> list[Reply]:
        """Break the barrier if one of its workers has departed from this living node."""
        is_in_doubt = self.doubts.pop((node, worker), None) is not None
        return self._mark_missing((node, worker)) if is_in_doubt and (node, worker) in self._joined else []

    def _mark_missing(self, worker: tuple[int, int]) -> list[Reply]:
        self._missing = {**self._missing, self._joined[worker][1]: worker[0]}
        return self._end_if_rank_missing()

    def set_lost_ranks(self, lost: tuple[int, ...]) -> list[Reply]:
        """Stop waiting for the workers of dead nodes, which have departed."""
        return super().set_lost_ranks(self._lost or ())

    def set_missing_ranks(self, missing: Mapping[int, int]) -> list[Reply]:
        """Do nothing, because a large cluster announces only one of the job's missing ranks."""
        return []

    def _restore(self) -> None:
        doubts = dict(self.doubts)
        super()._restore()
        self.doubts = doubts
