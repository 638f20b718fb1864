"""Logs one hint if a job spends most of its time on false sharing or thrashing.

While a worker spends more than half of its time in faults, its node samples them.  A node that shares a page
properly synchronizes at least twice between two write faults on it: once to let another node use the page,
and once to use it again.  If the sampled pages fault more often than that, or the node takes turns, it sends
a hint to the coordinator.  The coordinator logs only the first of the nodes' hints.
"""

import operator
import time
from collections import Counter
from typing import NamedTuple

from dsm.manager.core import Core
from dsm.manager.profile.source import program_line
from dsm.manager.status.observation import SAMPLING_NS
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.sequential.turns import TurnPhase
from dsm.protocol.wire.membership import MetaKind, SharingHint
from dsm.system.log import logger

#: The coordinator logs no further hint for this long.  A cluster may run several jobs.
_SILENCE_NS = 600_000_000_000
#: A contended page has this many write faults between two checks, and 3 for every 4 synchronizations.
_MIN_FAULTS = 4
_REMEDY = (
    "Nodes share memory in pages of {page_size} bytes. `dsm run --profile DIR` shows the cause, and whether "
    'another layout or consistency="release" would help. DSM_HINTS=off hides this hint'
)


class _SampledFault(NamedTuple):
    region: int
    page: int
    file: str
    line: int
    #: The page's write faults and arrivals when the sample was taken.
    counts: tuple[int, ...]


class SharingHints:
    """Finds the line of a program at which this node keeps taking pages from other nodes."""

    def __init__(self, core: Core, engine: Engine, frames: dict[int, Frames]) -> None:
        self._workers = core.sessions.workers
        self._control_block = core.control_block
        self._members = core.members
        self._engine = engine
        self._frames = frames
        self._is_on = core.settings.hints
        #: At the last check: the time, each worker's time in faults, and the node's `sync_count`.
        self._checked = self._sync_count = 0
        self._fault_ns: dict[int, int] = {}
        self._samples: list[_SampledFault] = []
        #: True from this node's hint until all its workers have left.
        self._has_hinted = False
        self._silent_until = 0
        core.members.on(MetaKind.HINT, lambda link, _, hint: self._log(hint))

    def check(self) -> None:
        """Examine the time since the last call, which should be about a second."""
        if not self._workers:
            self._has_hinted = False
        if self._has_hinted or not self._is_on or len(self._members.nodes) < 2:
            return
        engine, now = self._engine, time.monotonic_ns()
        fault_ns = {worker: self._control_block.statistics(worker)[0]["fault_ns"] for worker in self._workers}
        calls = (engine.sync_count[0] - self._sync_count) % 2**32
        takes_turns = not calls and engine.turns.phase is not TurnPhase.OFF  # a stray turn means little
        slow = [
            worker
            for worker, ns in fault_ns.items()
            if takes_turns or 2 * (ns - self._fault_ns.get(worker, ns)) > now - self._checked
        ]
        contended = [it for it in self._samples if takes_turns or self._is_contended(it, calls)]
        if slow and 2 * len(contended) > len(self._samples):
            self._report(contended)
        self._checked, self._fault_ns, self._sync_count = now, fault_ns, engine.sync_count[0]
        self._samples = [
            _SampledFault(region, page, *program_line(stack), counts)
            for worker in slow
            for region, page, write, stack in self._control_block.take_samples(worker, now + SAMPLING_NS)
            if (write or takes_turns) and (counts := self._counts(region, page))
        ]

    def _counts(self, number: int, page: int) -> tuple[int, ...]:
        """Return a page's write faults and arrivals; nothing if they can have other causes than sharing."""
        engine, frames = self._engine, self._frames.get(number)
        if frames is None or page >= frames.region.pages or "evicting" in engine.regions[number].obstacles:
            return ()
        if frames.region.options.consistency == "release" or frames.region.options.replicas:
            return ()
        table = engine.regions[number].table
        return table.faults_write.of(page), table.versions.of(page)

    def _is_contended(self, sample: _SampledFault, calls: int) -> bool:
        """Compare both counts, because several threads may fault for one arrival, and reads arrive too."""
        counts = self._counts(sample.region, sample.page)
        return min(map(operator.sub, counts, sample.counts), default=0) >= max(_MIN_FAULTS, 3 * calls / 4)

    def _report(self, contended: list[_SampledFault]) -> None:
        places = Counter((it.region, it.file, it.line) for it in contended)
        number, file, line = max(places, key=places.__getitem__)
        if frames := self._frames.get(number):
            members, self._has_hinted = self._members, True
            hint = SharingHint(frames.region.options.name or "", frames.page_size, file, line)
            if members.node == members.coordinator:
                self._log(hint)
            elif link := members.reach(members.coordinator):
                members.send(link, MetaKind.HINT, hint)

    def _log(self, hint: SharingHint) -> None:
        now = time.monotonic_ns()
        if self._is_on and now >= self._silent_until:
            self._silent_until = now + _SILENCE_NS
            logger.warning(
                "hint: this job is slow because nodes keep taking each other's pages of %s%s. %s",
                f"array {hint.name!r}" if hint.name else "a heap or an unnamed array",
                f" (file {hint.file!r}, line {hint.line})" if hint.file else "",
                _REMEDY.format(page_size=hint.page_size),
            )
