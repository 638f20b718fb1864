"""Python's part of the predictor (``predictor.h``): it revises plans, and passes on the log of misses."""

import struct
from collections.abc import Callable
from typing import Any

from dsm._native import ffi, lib
from dsm.base.limits import PREFETCH_PATIENCE_NS
from dsm.protocol.coherence.prefetch.access_sets import Access, AccessSet
from dsm.protocol.coherence.prefetch.planner import Planner, Run, RunKind

#: A `struct dsm_finding`, a `struct dsm_logged_miss` and a `struct dsm_planned_run`.
_FINDING, _MISS, _RUN = struct.Struct("5Q"), struct.Struct("4Q"), struct.Struct("8Q")
_PIECES, _HEAD, _TAIL = lib.DSM_PROBE_PIECES, lib.DSM_PROBE_HEAD, lib.DSM_PROBE_TAIL
#: Runs of up to this many pages are always probed page by page.
_EXACT_PAGES = 15
#: A step that lacks a run of this many pages suggests that the program has changed ...
_LONG_RUN = 8
#: ... unless it names less than a page for each `_RUNS_PER_CHANGE` runs beyond the first `_FEW_RUNS`.
_FEW_RUNS, _RUNS_PER_CHANGE = 64, 4


def _rows(layout: struct.Struct, array: Any, count: int) -> list[Any]:
    return list(layout.iter_unpack(ffi.buffer(array, count * layout.size)))


def _first_probes(run: Run, known: AccessSet) -> int:
    """Return a new run's probe flags.  Probe its ends exactly unless an earlier run covered them."""
    if run.pages <= _EXACT_PAGES:
        return int(_PIECES)
    head, tail = (Access(run.region, page, 1, run.write) for page in (run.page, run.page + run.pages - 1))
    return int(_PIECES | _HEAD * (head not in known) | _TAIL * (tail not in known))


class Predictor:
    """The predictor of one node.

    Parameters
    ----------
    protocol
        The node's `struct dsm_sequential`.
    on_miss
        ``on_miss(region, page, write, worker)`` gets the faults that have requested their pages.
    """

    def __init__(self, protocol: Any, on_miss: Callable[[int, int, bool, int], None]) -> None:
        self._on_miss = on_miss
        #: The `struct dsm_predictor`.
        self.native = ffi.new("struct dsm_predictor *", {"patience_ns": PREFETCH_PATIENCE_NS})
        lib.dsm_predictor_attach(self.native, protocol)
        self._plans = self.native.plans
        #: Position in C's table -> its object, the object's planner, and the memory of its runs.
        self._entries: dict[int, tuple[int, Planner, Any]] = {}

    def read_ahead(self) -> None:
        """Request the pages that C has guessed."""
        if self.native.queued_count:
            lib.dsm_predictor_read_ahead(self.native)

    def advise(self) -> None:
        """Read what C has collected.  This may pause regions for a turn."""
        if self.native.miss_count:
            misses, self.native.miss_count = _rows(_MISS, self.native.misses, self.native.miss_count), 0
            for number, page, write, worker in misses:
                self._on_miss(number, page, bool(write), worker)
        if self._plans.report:
            self._revise(self._plans.report)
            self._plans.report = ffi.NULL

    def stop(self) -> None:
        """Wake the threads that are waiting for announced pages (ordering rule 68)."""
        if self.native.announcement_count:
            lib.dsm_predictor_stop(self.native)

    def forget(self, region: int) -> None:
        """Drop a destroyed region from all plans.  C skips its runs, and reports the next step."""
        for place, (number, planner, _) in self._entries.items():
            before = planner.schedules()
            planner.forget(region)
            if (plan := self._plans.plans[place]).object == number:
                plan.quiet_until = planner.quiet_until
                plan.is_stale |= planner.schedules() != before

    def _revise(self, plan: Any) -> None:
        """Revise a `struct dsm_plan` with the findings of the step that has just ended."""
        found: tuple[list[Any], ...] = [], []
        for row in _rows(_FINDING, self._plans.findings, self._plans.finding_count):
            found[row[0]].append(row[1:])
        used, unused = map(AccessSet.of, found)
        entry = self._entries.get(plan.object % len(self._plans.plans))
        planner = entry[1] if entry and entry[0] == plan.object else Planner()
        before = planner.schedules()
        if used or unused:
            planner.learn(plan.step, used, unused, self._plans.is_overtaken)
        lacked_much = used.bridged().with_lengths(_LONG_RUN)
        if lacked_much or plan.is_stale or not plan.runs or planner.schedules() != before:
            is_minor = _RUNS_PER_CHANGE * (len(used) + len(unused)) < plan.run_count - _FEW_RUNS
            self.install(plan, planner, has_changed=bool(lacked_much or unused) and not is_minor)
        plan.quiet_until = planner.quiet_until

    def install(self, plan: Any, planner: Planner, has_changed: bool) -> None:
        """Replace the runs of a plan whose step has ended.  If the program has changed, probe every run."""
        before = {row[:-1]: row[-1] for row in _rows(_RUN, plan.runs, plan.run_count)}
        after, known, rows = planner.runs(), AccessSet(), []
        if not before.keys() >= set(after):
            known = AccessSet.of(run[:4] for run, probes in before.items() if probes <= _PIECES)
        for run in after:
            if run.kind is RunKind.RELAYED:  # no new probes, or a shrinking run would be probed in every step
                probes = before.get(run, 0)
            else:
                probes = before[run] | _PIECES * has_changed if run in before else _first_probes(run, known)
            rows.append((*run, probes))
        runs = ffi.new("struct dsm_planned_run[]", rows)
        plan.runs, plan.run_count, plan.quiet_until = runs, len(runs), planner.quiet_until
        plan.is_stale = False
        self._entries[plan.object % len(self._plans.plans)] = plan.object, planner, runs
