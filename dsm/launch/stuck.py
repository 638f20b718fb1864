"""Notices that all living ranks are blocked in dsm without a timeout, and prints the reason once.

Blocked processes report regularly (`dsm.worker.runtime.blocked`).  When every living rank has confirmed the
same waits for `QUIET_S`, nothing that could end them is still in flight.  Only then does the launcher
ask a manager for the status (`dsm.launch.questions`).
"""

import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from dsm.launch.callers import Caller
from dsm.launch.duplicates import name_ranks
from dsm.system.processes.launcher_socket import BLOCKED_REPORT_S

#: Seconds for which the reports must stay the same.
QUIET_S = 1.5 * BLOCKED_REPORT_S
#: A process that has not reported for this many seconds is no longer blocked.
_EXPIRY_S = 1.75 * BLOCKED_REPORT_S
#: The most sentences to print.  A large job can have one for each rank.
_MAX_SENTENCES = 10

#: Gets the verdict on the node of a rank, given the blocked processes, and passes it to a callback.
Diagnose = Callable[[int, list[int], Callable[[list[str]], None]], None]


class _Report(NamedTuple):
    #: The rank of a rank's own process; None for a descendant.
    rank: int | None
    stamp: int
    #: When the process first and last reported this stamp without a gap.
    first: float
    last: float


class StuckWatch:
    """Collects the reports of a job with `ranks` ranks.  `report` prints a message."""

    def __init__(self, ranks: int, diagnose: Diagnose, report: Callable[[str], None]) -> None:
        self._ranks = ranks
        self._living = set(range(ranks))
        self._diagnose = diagnose
        self._report = report
        #: By host and process id.
        self._reports: dict[tuple[object, int], _Report] = {}
        #: The waits of the ranks when the last verdict was printed.
        self._explained: set[tuple[int, int]] = set()
        self._next_check = 0.0

    def rank_ended(self, rank: int) -> None:
        """Discard all reports, because the exit of a rank can end the waits of others."""
        self._living.discard(rank)
        self._reports.clear()

    def blocked(self, caller: Caller, rank: int, is_main: int, stamp: int) -> None:
        """Take the report of a process."""
        now, key = time.monotonic(), (caller.host, caller.pid)
        before = self._reports.get(key)
        first = before.first if before and before.stamp == stamp and now - before.last < _EXPIRY_S else now
        self._reports[key] = _Report(rank if is_main else None, stamp, first, now)
        if now >= self._next_check and len(self._reports) >= len(self._living):
            self._reports = {key: it for key, it in self._reports.items() if now - it.last < _EXPIRY_S}
            self._check(now)

    def _waits(self) -> set[tuple[int, int]]:
        return {(it.rank, it.stamp) for it in self._reports.values() if it.rank in self._living}

    def _check(self, now: float) -> None:
        waits, reports = self._waits(), self._reports.values()
        if not waits or {rank for rank, _ in waits} != self._living or waits == self._explained:
            return
        if min(it.last for it in reports) - max(it.first for it in reports) >= QUIET_S:
            self._next_check = now + QUIET_S
            pids = [pid for _, pid in self._reports]
            self._diagnose(min(self._living), pids, lambda sentences: self._explain(waits, sentences))

    def _explain(self, waits: set[tuple[int, int]], sentences: Sequence[str]) -> None:
        if not sentences or waits != self._waits() or waits == self._explained:
            return
        self._explained = waits
        ended = set(range(self._ranks)) - self._living
        who = f"{name_ranks(ended)} ended, and every other rank" if ended else "every rank"
        lines = [f"the job is stuck: {who} is waiting in dsm without a timeout"]
        lines += (f"  * {sentence}" for sentence in sentences[:_MAX_SENTENCES])
        if len(sentences) > _MAX_SENTENCES:
            lines.append(f"  `dsm status` lists {len(sentences) - _MAX_SENTENCES} more")
        self._report("\n".join(lines))
