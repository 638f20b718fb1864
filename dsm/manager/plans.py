"""Connects the planners of a node to the C code that carries out their plans (``dsm/_native/plans.c``).

This module does no I/O, so the simulator runs it too.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import Any

from dsm._native import ffi, lib
from dsm.coherence.planner import Access, AccessSet, Planner
from dsm.limits import PLAN_PATIENCE_NS

#: A `struct dsm_finding`.
_FINDING = struct.Struct("5Q")
#: Maximum number of runs of pages that count as contested.
_MAX_CONTESTED = 256


class PlanTable:
    """The prefetch plans of one node.

    Parameters
    ----------
    path
        The node's `struct dsm_short`.
    note
        Sets or clears a bit in the notes of pages: ``note(region, page, count, bit, on)``.
    """

    def __init__(self, path: Any, note: Callable[[int, int, int, int, bool], None]) -> None:
        #: The `struct dsm_plans`.
        self.native = ffi.new("struct dsm_plans *", {"path": path, "patience_ns": PLAN_PATIENCE_NS})
        self._note = note
        self._findings = memoryview(ffi.buffer(self.native.findings))
        #: Position in C's table -> its object, the object's planner, and the memory of its runs.
        self._entries: dict[int, tuple[int, Planner, Any]] = {}
        self._contested: deque[tuple[int, int, int, int]] = deque()

    def arrived(self, region: int, page: int, count: int, write: bool) -> None:
        """Record that the engine has installed pages."""
        lib.dsm_plans_found(self.native, lib.DSM_FOUND_ARRIVED, region, page, count, write)

    def read_report(self) -> None:
        """Revise the plan whose step has just ended with findings, if there is one."""
        native, plan = self.native, self.native.report
        if not plan:
            return
        found: tuple[list[Access], ...] = [], [], []
        for kind, *access in _FINDING.iter_unpack(self._findings[: native.finding_count * _FINDING.size]):
            found[kind].append(Access(*access))
        entry = self._entries.get(plan.object % len(native.plans))
        planner = entry[1] if entry and entry[0] == plan.object else Planner()
        for access in planner.learn(plan.grant, *map(AccessSet.of, found)):
            self._contest(access)
        self.install(plan, planner)
        native.report = ffi.NULL

    def install(self, plan: Any, planner: Planner) -> None:
        """Replace a `struct dsm_plan` whose step has ended."""
        runs = ffi.new("struct dsm_planned_run[]", planner.runs())
        plan.runs, plan.run_count = runs, len(runs)
        plan.quiet_until, plan.probe_until = planner.quiet_until, planner.probe_until
        self._entries[plan.object % len(self.native.plans)] = plan.object, planner, runs

    def _contest(self, access: Access) -> None:
        if len(self._contested) == _MAX_CONTESTED:
            self._note(*self._contested.popleft(), False)
        bit = lib.DSM_NOTE_CONTESTED_WRITE if access.write else lib.DSM_NOTE_CONTESTED_READ
        self._contested.append((*access[:3], bit))
        self._note(*access[:3], bit, True)
