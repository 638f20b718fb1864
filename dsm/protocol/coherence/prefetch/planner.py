"""The planner: learns which pages this node needs after it acquires one barrier, lock or other object.

A *step* is the time from such an acquire until the node's next one, and an object's steps are numbered.
Pages that two steps have lacked, up to `MAX_PERIOD` steps apart, are planned for every further step at that
distance.  Each run of pages has its own period.  ``plans.c`` carries out the plan, and reports the steps that
did not fit it:

* Planned pages that went unused are dropped.
* A few planned pages that another node took away within the step become *contested*, and are left to faults.
* If that happens twice to many pages that are close together, they become *relayed* (``relay.c``).
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from dsm._native import lib
from dsm.protocol.coherence.prefetch.access_sets import GAP_PAGES, NOTHING, AccessSet

MAX_PERIOD = 8
#: Maximum number of runs in a plan, apart from relayed ones.
_MAX_RUNS = 32768
#: After this many reports without a calm period, the planner pauses.  Each pause doubles the last one.
_MAX_REPORTS = 4 * MAX_PERIOD
_MAX_PAUSE = 4096
#: A page is contested only if it is part of a run of at most this many pages.  Longer runs need read-ahead.
_CONTESTED_PAGES = 4
#: Pages that went unused get another chance after this many steps.
_MEMORY_STEPS = 1024
#: A run of at least this many pages repeats as a whole even if an earlier step skipped gaps of `GAP_PAGES`.
_WHOLE_PAGES = 64
#: A span is relayed once two steps have each lost this many of its pages.
_RELAY_PAGES = 32
#: A relay has changed greatly if 1/`_RELAY_SHARE` of its pages have.
_RELAY_SHARE = 4
#: Maximum number of relayed spans with the same timing (`struct dsm_relay`).
_MAX_SPANS = 8

#: (period, phase): the steps for which ``step % period == phase``.
type Timing = tuple[int, int]
type Schedule = dict[Timing, AccessSet]


class RunKind(IntEnum):
    """How C treats a run of a plan."""

    #: No request can avoid the faults on the pages, so C neither requests nor reports them.
    CONTESTED = lib.DSM_RUN_CONTESTED
    PLANNED = lib.DSM_RUN_PLANNED
    #: Several nodes write to many pages of a span in one step.  Each keeps them until it synchronizes.
    RELAYED = lib.DSM_RUN_RELAYED


class Run(NamedTuple):
    """Pages to request in each step for which ``step % period == phase``."""

    region: int
    page: int
    pages: int
    write: bool
    period: int
    phase: int
    kind: RunKind


def _add(schedule: Schedule, timing: Timing, accesses: AccessSet) -> None:
    if accesses:
        schedule[timing] = schedule.get(timing, NOTHING) | accesses


def _due(step: int, *schedules: Schedule) -> AccessSet:
    """Return the accesses that these schedules have for a step."""
    due = NOTHING
    for schedule in schedules:
        for (period, phase), accesses in schedule.items():
            if step % period == phase:
                due |= accesses
    return due


def _recent(steps: dict[int, AccessSet], step: int) -> dict[int, AccessSet]:
    """Return the steps that began at most two of the longest periods before this one."""
    return {old: it for old, it in steps.items() if 0 < step - old <= 2 * MAX_PERIOD}


class Planner:
    """The plan of one synchronization object on one node."""

    def __init__(self) -> None:
        #: The accesses of each `RunKind`.
        self._contested: Schedule = {}
        self.planned: Schedule = {}
        self._relayed: Schedule = {}
        #: The accesses that must not be planned with a timing again, until step `_forget_at`.
        self._rejected: Schedule = {}
        self._forget_at = 0
        #: Step -> the accesses that it lacked.
        self._history: dict[int, AccessSet] = {}
        #: Step -> the writes of the spans in which it lost many planned pages.
        self._lost: dict[int, AccessSet] = {}
        #: Before this step, C reports only unused pages.
        self.quiet_until = 0
        self._reports = 0
        self._pause = _MAX_REPORTS

    def learn(
        self, step: int, used: AccessSet, unused: AccessSet, is_overtaken: Sequence[bool] = (False, False)
    ) -> None:
        """Adjust the plan to what happened in one step.

        Parameters
        ----------
        step
            The number of the step.
        used
            Pages that were fetched and used, but not because of the plan.
        unused
            Pages that the plan fetched in vain.
        is_overtaken
            For reads and for writes: whether a thread faulted before the plan had requested all such runs.
            Planned pages in `used` then need not have been lost.
        """
        if any(is_overtaken):
            used -= _due(step, self.planned).with_reads().of_kinds(*is_overtaken)
        lost_again = self._find_losses(step, used)
        due = sorted((period, phase) for period, phase in self.planned if step % period == phase)
        relayed = NOTHING
        for timing in due:
            relayed |= self._revise_relays(step, timing, used, unused, lost_again)
        planned = _due(step, self.planned).with_reads()
        # A relay needs a second loss, which C would hide if these pages counted as contested.
        lost_once = self._lost.get(step, NOTHING) - lost_again
        contested = (used.with_lengths(1, _CONTESTED_PAGES) & planned) - lost_once
        if not 0 < self._forget_at - step <= _MEMORY_STEPS:  # C counts anew after it has evicted a plan
            self._contested, self._rejected, self._forget_at = {}, {}, step + _MEMORY_STEPS
        for timing in due if contested or unused else ():
            _add(self._contested, timing, self.planned[timing].with_reads() & contested)
            self._reject(timing, unused | contested)
        self._pace(step)
        lacked = used.without_implied_reads().bridged() - planned - relayed.with_reads()
        self._history = _recent(self._history, step)
        self._history[step] = lacked.without_implied_reads()
        self._add_repeats(step, self._history[step])

    def forget(self, region: int) -> None:
        """Drop the runs of a destroyed region, and end any pause that its accesses have caused."""
        gone = AccessSet.of_region(region)
        if any(lacked & gone for lacked in self._history.values()):
            self.quiet_until, self._reports, self._pause = 0, 0, _MAX_REPORTS
        for schedule in self._contested, self.planned, self._relayed, self._rejected:
            for timing in schedule:
                schedule[timing] -= gone

    def schedules(self) -> list[Schedule]:
        """Return a copy of the plan's accesses, for each `RunKind`."""
        return [dict(it) for it in (self._contested, self.planned, self._relayed)]

    def runs(self) -> list[Run]:
        """Return the plan by kind, with writes before reads."""
        contested, planned, relayed = (
            [Run._make((*row, *timing, kind)) for timing, it in schedule.items() for row in it.rows()]
            for kind, schedule in zip(RunKind, self.schedules(), strict=True)
        )
        planned.sort(key=lambda it: (not it.write, it.period))  # a rarer run may be a part of a frequent one
        # Every node must find the lead page in the same span.
        return (contested + planned)[:_MAX_RUNS] + sorted(relayed)

    # -- planned runs --------------------------------------------------------------------------------------

    def _add_repeats(self, step: int, lacked: AccessSet) -> None:
        """Plan the accesses that earlier steps lacked too."""
        total = len(lacked)
        for period in range(1, MAX_PERIOD + 1):
            if not (again := lacked & self._history.get(step - period, NOTHING)):
                continue
            timing = period, step % period
            # Fill short gaps in long runs, or each piece would be probed and each gap reported.
            again |= (lacked.with_lengths(_WHOLE_PAGES) - again).with_lengths(1, GAP_PAGES)
            again -= self._rejected.get(timing, NOTHING)
            if again and (2 * len(again) < total or (len(again) == 1 and not self._has_period(period))):
                # This may be chance, so it must happen twice.
                again &= self._history.get(step - 2 * period, NOTHING)
            if again:
                self.planned[timing] = (self.planned.get(timing, NOTHING) | again).bridged()
                lacked -= again

    def _has_period(self, period: int) -> bool:
        rows = *self.planned.items(), *self._contested.items()
        return period == 1 or any(accesses and timing[0] == period for timing, accesses in rows)

    def _reject(self, timing: Timing, accesses: AccessSet) -> None:
        before = self.planned[timing]
        if before & accesses:
            after = self.planned[timing] = before & (before - accesses).without_implied_reads().bridged()
            _add(self._rejected, timing, before - after)

    def _pace(self, step: int) -> None:
        """Pause if the reports keep coming, because the program's accesses do not repeat."""
        if step > max([self.quiet_until, *self._history]) + 2 * MAX_PERIOD:
            self._reports, self._pause = 0, _MAX_REPORTS
        self._reports += 1
        if self._reports >= _MAX_REPORTS:
            self.quiet_until = step + self._pause
            self._reports, self._pause = _MAX_REPORTS // 2 - 1, min(2 * self._pause, _MAX_PAUSE)

    # -- relayed runs --------------------------------------------------------------------------------------

    def _find_losses(self, step: int, used: AccessSet) -> AccessSet:
        """Return the writes of the spans that have lost many planned pages in this step and a recent one."""
        # Contested runs near the new faults count too, because C hides their faults.
        used = (used | _due(step, self._contested)).spans_touching(used)
        if len(used) < _RELAY_PAGES:
            return NOTHING
        planned = _due(step, self.planned, self._contested, self._relayed)
        lost = (planned | used) & (planned & used).spans_with(_RELAY_PAGES)
        self._lost = _recent(self._lost, step)
        again = NOTHING
        for earlier in self._lost.values():
            again |= lost.spans_touching(earlier)
        self._lost[step] = lost
        return again

    def _revise_relays(
        self, step: int, timing: Timing, used: AccessSet, unused: AccessSet, new: AccessSet
    ) -> AccessSet:
        """Revise the relayed runs of a timing, add the spans of `new` that it has planned, and return all."""
        relayed = self._relayed.get(timing, NOTHING)
        if not relayed and not new:
            return relayed
        kept = relayed & (relayed - unused).write_spans(GAP_PAGES)
        # After a large change, the nodes may write to separate parts, and need not wait for each other.
        relayed = kept if len(relayed - kept) <= len(relayed) // _RELAY_SHARE else NOTHING
        shared = self._contested.get(timing, NOTHING) | relayed
        relayed = (shared | used).spans_touching(relayed)
        relayed |= new & (new & (self.planned[timing] | shared)).spans_with(_RELAY_PAGES)
        spans = sorted(relayed.write_spans().with_lengths(_RELAY_PAGES), key=lambda span: span.pages)
        relayed = self._relayed[timing] = relayed.write_spans(GAP_PAGES) & AccessSet.of(spans[-_MAX_SPANS:])
        if not relayed:
            return relayed
        # A node that goes first lacks no pages, so the period may seem longer than it is.
        previous = self._history.get(step - 1, NOTHING) | _due(step - 1, self.planned, self._relayed)
        if timing[0] > 1 and len(relayed & previous) >= len(relayed) // _RELAY_SHARE:
            timing = 1, 0
            self.planned.setdefault(timing, NOTHING)
            relayed |= self._relayed.get(timing, NOTHING)
        # Other requests for these pages would break the run apart.
        for schedule in self._contested, self.planned, self._relayed:
            for period, phase in schedule:
                if period % timing[0] == 0 and phase % timing[0] == timing[1]:
                    schedule[period, phase] -= relayed.with_reads()
        self._relayed[timing] = relayed
        return relayed
