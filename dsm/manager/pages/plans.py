"""Connects the planners of a node to the C code that carries out their plans (``plans.c``).

This module does no I/O, so the simulator runs it too.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Any

from dsm._native import ffi, lib
from dsm.base.limits import PLAN_DEFERRAL_NS, PLAN_TIMEOUT_NS
from dsm.protocol.coherence.prefetch.planner import Access, AccessSet, Planner, Run, RunKind

#: A `struct dsm_finding`, a `struct dsm_postponed` and a `struct dsm_planned_run`.
_FINDING, _POSTPONED, _RUN = struct.Struct("5Q"), struct.Struct("6Q"), struct.Struct("14Q")
#: The planner sets this many fields of a run, and C keeps its progress in the others.
_PLANNED = len(Run._fields)
_PIECES, _HEAD, _TAIL = lib.DSM_PROBE_PIECES, lib.DSM_PROBE_HEAD, lib.DSM_PROBE_TAIL
#: A *group* is a run of at least this many pages that one step used.  The latest groups are remembered.
_LONG_RUN, _MAX_GROUPS = 8, 32
#: Runs of up to this many pages are always probed page by page.
_EXACT_PAGES = 15
#: A report causes new probes of all runs only if it names a page for each `_RUNS_PER_CHANGE` runs beyond
#: the first `_FEW_RUNS`.
_FEW_RUNS, _RUNS_PER_CHANGE = 64, 4
#: Probes locate the end of a group to within this many pages.
_MAX_TAIL = 64
#: Maximum number of runs of pages that count as contested.
_MAX_CONTESTED = 256
#: Writes are scattered if they form this many runs.  With fewer, read-ahead could explain their losses.
_SCATTERED_RUNS = 64


def _first_probes(run: Run, known: AccessSet) -> int:
    """Return a new run's probe flags.  Probe its ends exactly unless an earlier run covered them."""
    if run.pages <= _EXACT_PAGES:
        return int(_PIECES)
    head, tail = (Access(run.region, page, 1, run.write) for page in (run.page, run.page + run.pages - 1))
    return int(_PIECES | _HEAD * (head not in known) | _TAIL * (tail not in known))


class PlanTable:
    """The prefetch plans of one node.

    Parameters
    ----------
    path
        The node's `struct dsm_fast`.
    note
        Sets or clears a bit in the notes of pages: ``note(region, page, count, bit, on)``.
    taken
        Returns the runs that other nodes have taken for writing in this step: ``taken(region, page, count)``.
    count_nodes
        Returns the number of nodes in the cluster.
    """

    def __init__(
        self,
        path: Any,
        note: Callable[[int, int, int, int, bool], None],
        taken: Callable[[int, int, int], list[tuple[int, int]]],
        count_nodes: Callable[[], int],
    ) -> None:
        #: The `struct dsm_plans`.
        self.native = ffi.new(
            "struct dsm_plans *",
            {"path": path, "timeout_ns": PLAN_TIMEOUT_NS, "deferral_ns": PLAN_DEFERRAL_NS},
        )
        self._note = note
        self._taken = taken
        self._count_nodes = count_nodes
        self._findings = memoryview(ffi.buffer(self.native.findings))
        self._postponed = memoryview(ffi.buffer(self.native.postponed))
        #: Position in C's table -> its object, the object's planner, and the memory of its runs.
        self._entries: dict[int, tuple[int, Planner, Any]] = {}
        self._groups: deque[Access] = deque()
        self._contested: deque[tuple[int, int, int, int]] = deque()

    def resume_threads(self) -> None:
        """Wake the threads that are waiting for planned pages (ordering rule 77)."""
        lib.dsm_plans_resume(self.native)

    def end_announcements(self) -> None:
        """Wake the threads that are waiting for announced pages (ordering rule 80)."""
        if self.native.announcement_count:
            lib.dsm_gather_end(self.native)

    def read_report(self) -> None:
        """Revise a plan with the findings of its latest steps, if C has reported any."""
        native, plan = self.native, self.native.report
        if not plan:
            return
        found: tuple[list[Any], ...] = [], []
        for row in _FINDING.iter_unpack(self._findings[: native.finding_count * _FINDING.size]):
            found[row[0]].append(row[1:])
        used, unused = map(AccessSet.of, found)
        entry = self._entries.get(plan.object % len(native.plans))
        planner = entry[1] if entry and entry[0] == plan.object else Planner()
        before = planner.parts()
        contested, nodes = [], self._count_nodes()
        # These steps all ran with the old plan, so they cannot have lost the runs that are added now.
        for grant, earlier in self._take_postponed().items():
            contested += planner.learn(
                grant, earlier - planner.added(before, grant), AccessSet(), nodes=nodes
            )
        if used or unused:
            used -= planner.added(before, plan.grant)
            taken = self._taken_among(used)
            contested += planner.learn(plan.grant, used, unused, native.is_overtaken, taken, nodes)
        for access in contested[-_MAX_CONTESTED:]:
            self._contest(access)
        groups = list(used.bridged().with_lengths(_LONG_RUN))
        for access in groups[-_MAX_GROUPS:]:
            self._remember(access)
        if groups or plan.is_stale or not plan.runs or planner.parts() != before:
            is_minor = _RUNS_PER_CHANGE * (len(used) + len(unused)) < plan.run_count - _FEW_RUNS
            self.install(plan, planner, has_changed=bool(groups or unused) and not is_minor)
        plan.quiet_until = planner.quiet_until
        native.report = ffi.NULL

    def _take_postponed(self) -> dict[int, AccessSet]:
        """Return the uses that C has not reported after their own steps, by grant."""
        steps: dict[int, list[Any]] = {}
        for row in _POSTPONED.iter_unpack(self._postponed[: self.native.postponed_count * _POSTPONED.size]):
            steps.setdefault(row[0], []).append(row[2:])
        self.native.postponed_count = 0
        return {grant: AccessSet.of(rows) for grant, rows in steps.items()}

    def _taken_among(self, used: AccessSet) -> AccessSet:
        """Return the pages that other nodes have taken from the spans in which the writes are scattered."""
        if self.native.finding_count < _SCATTERED_RUNS:
            return AccessSet()
        spans = used.write_spans().with_lengths(_SCATTERED_RUNS)
        return AccessSet.of(
            (span.region, *run, True)
            for span in spans
            if len((used & AccessSet.of([span])).rows()) >= _SCATTERED_RUNS
            for run in self._taken(*span[:3])
        )

    def install(self, plan: Any, planner: Planner, has_changed: bool) -> None:
        """Replace a `struct dsm_plan` whose step has ended.  If the program has changed, probe every run."""
        memory = ffi.buffer(plan.runs, plan.run_count * _RUN.size)
        before = {row[:_PLANNED]: row[_PLANNED:] for row in _RUN.iter_unpack(memory)}
        after, known, rows = planner.runs(), AccessSet(), []
        if not before.keys() >= set(after):
            known = AccessSet.of(run[:4] for run, rest in before.items() if rest[0] <= _PIECES)
        for run in after:
            probes, *progress = before.get(run) or [_first_probes(run, known)]
            if run.kind is not RunKind.RELAYED:
                probes |= _PIECES * has_changed
            elif run not in before:  # or one that keeps shrinking would be probed in every step
                probes = 0
            rows.append((*run, probes, *progress))
        runs = ffi.new("struct dsm_planned_run[]", rows)
        plan.runs, plan.run_count, plan.quiet_until = runs, len(runs), planner.quiet_until
        plan.is_stale = False
        self._entries[plan.object % len(self.native.plans)] = plan.object, planner, runs

    def forget(self, region: int) -> None:
        """Drop a destroyed region from all plans.  C skips its runs, and reports the next step."""
        self.native.postponed_count = 0  # or they could plan the region again
        for place, (number, planner, _) in self._entries.items():
            before = planner.parts()
            planner.forget(region)
            if (plan := self.native.plans[place]).object == number:
                plan.quiet_until = planner.quiet_until
                plan.is_stale |= planner.parts() != before

    def take_group(self, region: int, page: int, write: bool) -> Access | None:
        """Return and forget the latest long run that was used together with a page that has faulted again.

        A fault near the end of a run does not count.  It usually begins the next block of the array, while
        another node is using this one.
        """
        for group in reversed(self._groups):
            body = group.pages - min(group.pages // 4, _MAX_TAIL)
            if group.region == region and 0 <= page - group.page < body and group.write == write:
                self._groups.remove(group)
                self._note(*group[:3], lib.DSM_NOTE_REMEMBERED, False)
                return group
        return None

    def _remember(self, group: Access) -> None:
        if len(self._groups) == _MAX_GROUPS:
            self._note(*self._groups.popleft()[:3], lib.DSM_NOTE_REMEMBERED, False)
        self._groups.append(group)
        self._note(*group[:3], lib.DSM_NOTE_REMEMBERED, True)

    def _contest(self, access: Access) -> None:
        if len(self._contested) == _MAX_CONTESTED:
            self._note(*self._contested.popleft(), False)
        bit = lib.DSM_NOTE_CONTESTED_WRITE if access.write else lib.DSM_NOTE_CONTESTED_READ
        self._contested.append((*access[:3], bit))
        self._note(*access[:3], bit, True)
