"""Prints one hint if a job spends most of its time on false sharing or thrashing.

While a worker spends more than half of its time in faults, its node samples them.  A node that shares a page
properly synchronizes at least twice between two write faults on it: once to let another node use the page,
and once to use it again.  If the sampled pages fault more often than that, or the node takes turns, it sends
a hint to the coordinator.  The coordinator prints only the first of the nodes' hints.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from dsm._native import Board
from dsm.log import logger
from dsm.manager.membership import Membership
from dsm.manager.observation import SAMPLING_NS, program_line
from dsm.manager.pages import PageDriver
from dsm.wire.membership import MetaKind, SharingHint

#: The coordinator prints no further hint for this long.  A cluster may run several jobs.
_SILENCE_NS = 600_000_000_000
#: A contended page has this many write faults between two checks, and 3 for every 4 synchronizations.
_MIN_FAULTS = 4
_REMEDY = (
    "Give each worker its own rows, in whole pages of {page_size} bytes. If locks or barriers order the "
    'accesses to each element, create the array with consistency="release". DSM_HINTS=off hides this hint'
)


class _SampledFault(NamedTuple):
    region: int
    page: int
    file: str
    line: int
    #: The page's write faults when the sample was taken.
    faults: int


class SharingHints:
    """Finds the line of a program at which this node keeps taking pages from other nodes.

    Parameters
    ----------
    workers, board
        This node's workers, and their counters and samples.
    members
        For the hints to and from other nodes.
    pages
        The node's regions.
    """

    def __init__(
        self, workers: Collection[int], board: Board, members: Membership, pages: PageDriver
    ) -> None:
        self._workers = workers
        self._board = board
        self._members = members
        self._pages = pages
        #: At the last check: the time, each worker's time in faults, and the node's interval and turns.
        self._checked = self._interval = self._turns = 0
        self._fault_ns: dict[int, int] = {}
        self._samples: list[_SampledFault] = []
        #: True from this node's hint until all its workers have left.
        self._has_hinted = False
        self._silent_until = 0
        members.on(MetaKind.HINT, lambda link, _, hint: self._print(hint))

    def check(self) -> None:
        """Examine the time since the last call, which should be about a second."""
        if not self._workers:
            self._has_hinted = False
        if self._has_hinted or len(self._members.nodes) < 2:
            return
        engine, now = self._pages.engine, time.monotonic_ns()
        fault_ns = {worker: self._board.statistics(worker)[0]["fault_ns"] for worker in self._workers}
        takes_turns = engine.turns.count > self._turns
        slow = [
            worker
            for worker, ns in fault_ns.items()
            if takes_turns or 2 * (ns - self._fault_ns.get(worker, ns)) > now - self._checked
        ]
        contended = (
            self._samples if takes_turns else self._contended((engine.interval[0] - self._interval) % 2**32)
        )
        if slow and 2 * len(contended) > len(self._samples):
            self._report(contended)
        self._checked, self._fault_ns = now, fault_ns
        self._interval, self._turns = engine.interval[0], engine.turns.count
        self._samples = [
            _SampledFault(region, page, *program_line(stack), faults)
            for worker in slow
            for region, page, write, stack in self._board.take_samples(worker, now + SAMPLING_NS)
            if (write or takes_turns) and (faults := self._write_faults(region, page)) is not None
        ]

    def _write_faults(self, number: int, page: int) -> int | None:
        """Return the write faults on a page; None if they can have other causes than sharing."""
        engine, frames = self._pages.engine, self._pages.frames.get(number)
        if frames is None or page >= frames.region.pages or engine.is_limited(number):
            return None
        options = frames.region.options
        is_plain = options.consistency != "release" and not options.replicas
        return engine.regions[number].table.faults_write.of(page) if is_plain else None

    def _contended(self, calls: int) -> list[_SampledFault]:
        least = max(_MIN_FAULTS, 3 * calls / 4)
        return [
            it for it in self._samples if (self._write_faults(it.region, it.page) or 0) - it.faults >= least
        ]

    def _report(self, contended: list[_SampledFault]) -> None:
        [((number, file, line), _)] = Counter((it.region, it.file, it.line) for it in contended).most_common(
            1
        )
        if frames := self._pages.frames.get(number):
            members, self._has_hinted = self._members, True
            hint = SharingHint(frames.region.options.name or "", frames.page_size, file, line)
            if members.node == members.coordinator:
                self._print(hint)
            elif link := members.reach(members.coordinator):
                members.send(link, MetaKind.HINT, hint)

    def _print(self, hint: SharingHint) -> None:
        now = time.monotonic_ns()
        if now >= self._silent_until:
            self._silent_until = now + _SILENCE_NS
            logger.warning(
                "hint: this job is slow because several nodes keep writing to the same pages of %s%s. %s",
                f"array {hint.name!r}" if hint.name else "an unnamed array",
                f" (file {hint.file!r}, line {hint.line})" if hint.file else "",
                _REMEDY.format(page_size=hint.page_size),
            )
