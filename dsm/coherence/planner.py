"""The planner: learns which pages this node needs after the grants of one barrier, lock or other object.

Grants are numbered, and a *step* is the time until the node's next grant.  Pages that had to be fetched in
two steps, up to `MAX_PERIOD` grants apart, are planned for every further step at that distance.  Each run of
pages has its own period.  ``dsm/_native/plans.c`` carries out the plan, and reports the steps that did not
fit it.

A plan that works hides the faults that taught it.  So C probes some steps, and the planner drops the pages
that went unused.  docs/internals/plans.md explains the design.
"""

from __future__ import annotations

import operator
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from itertools import chain
from typing import NamedTuple

from dsm.coherence.hold import key_of, page_of

MAX_PERIOD = 8
#: Maximum number of runs in a plan.
_MAX_RUNS = 4096
#: After this many reports without a calm period, the planner pauses.  Each pause doubles the last one.
_MAX_REPORTS = 4 * MAX_PERIOD
_MAX_PAUSE = 4096
#: A page is contested only if it is part of a run of at most this many pages.  Longer runs need read-ahead.
_CONTESTED_PAGES = 4
#: A single page also counts as contested once this many steps have lacked it ...
_MAX_MISSES = 6
#: ... unless they lacked more than this many such pages, which indicates scattered accesses.
_MAX_SINGLES = 4
#: Pages that went unused get another chance after this many grants.
_MEMORY_GRANTS = 1024
#: A plan reads gaps of up to this many pages too, because one long run costs less than two short ones.
_GAP_PAGES = 4
#: A run is relayed once two steps have each lost `_RELAY_PAGES` of its pages, and 1/`_RELAY_SHARE` of them.
_RELAY_PAGES, _RELAY_SHARE = 32, 4
#: A relayed run includes gaps of up to this many pages.
_RELAY_GAP_PAGES = 16
#: Maximum number of relayed runs with the same period and phase.
_MAX_RELAYED = 8
#: Added to the key of a page for a read.  Writes come first, because a writable page is also readable.
_READ = 1 << 96


class Access(NamedTuple):
    """A run of pages that is read or written."""

    region: int
    page: int
    pages: int
    write: bool


class RunKind(IntEnum):
    """How C treats a run of a plan."""

    PLANNED = 0
    #: Another node writes to the pages in the same step.  At a barrier, the nodes try to take turns.
    SHARED = 1
    #: No request can avoid the faults on the pages, so C does not report them.
    IRREGULAR = 2
    #: Several nodes write to most pages of a long run in one step.  Each keeps it until it synchronizes.
    RELAYED = 3


class Run(NamedTuple):
    """Pages to request at each grant for which ``grant % period == phase``."""

    region: int
    page: int
    pages: int
    write: bool
    period: int
    phase: int
    kind: RunKind


def _key(access: Access) -> int:
    return key_of(access.region, access.page) + (0 if access.write else _READ)


def _bridge(edges: list[int], longest_gap: int) -> list[int]:
    """Remove the edges of short gaps."""
    kept: list[int] = []
    for edge in edges:
        if len(kept) % 2 == 0 and kept and edge - kept[-1] <= longest_gap:
            kept.pop()
        else:
            kept.append(edge)
    return kept


class AccessSet:
    """An immutable set of accesses to pages, stored as the ascending edges of its runs."""

    __slots__ = ("_edges",)

    def __init__(self, edges: Iterable[int] = ()) -> None:
        self._edges = list(edges)

    @classmethod
    def of(cls, accesses: Iterable[Access]) -> AccessSet:
        """Return the set of these runs, which may overlap."""
        edges: list[int] = []
        for start, pages in sorted((_key(access), access.pages) for access in accesses):
            if edges and start <= edges[-1]:
                edges[-1] = max(edges[-1], start + pages)
            else:
                edges += start, start + pages
        return cls(edges)

    def __iter__(self) -> Iterator[Access]:
        for start, end in zip(self._edges[::2], self._edges[1::2], strict=True):
            yield Access(*page_of(start % _READ), end - start, start < _READ)

    def __contains__(self, access: Access) -> bool:
        """Return whether the set has the first page of a run."""
        return bisect_right(self._edges, _key(access)) % 2 == 1

    def __bool__(self) -> bool:
        return bool(self._edges)

    def __len__(self) -> int:
        """Return the number of pages."""
        return sum(self._edges[1::2]) - sum(self._edges[::2])

    def __and__(self, other: AccessSet) -> AccessSet:
        return self._combine(other, operator.and_) if self._edges and other._edges else _NOTHING

    def __or__(self, other: AccessSet) -> AccessSet:
        return self._combine(other, operator.or_) if self._edges and other._edges else self or other

    def __sub__(self, other: AccessSet) -> AccessSet:
        return self._combine(other, operator.gt) if self._edges and other._edges else self

    def bridged(self) -> AccessSet:
        """Add the short gaps between reads."""
        first_read = bisect_left(self._edges, _READ)
        if len(self._edges) - first_read <= 2:
            return self
        return AccessSet(self._edges[:first_read] + _bridge(self._edges[first_read:], _GAP_PAGES))

    def write_spans(self) -> AccessSet:
        """Return the writes, with the gaps between them that a relayed run includes."""
        return AccessSet(_bridge(self._edges[: bisect_left(self._edges, _READ)], _RELAY_GAP_PAGES))

    def with_reads(self) -> AccessSet:
        """Add a read for each write."""
        return self | self._implied_reads()

    def without_implied_reads(self) -> AccessSet:
        """Remove the reads of pages that are also written."""
        return self - self._implied_reads()

    def _implied_reads(self) -> AccessSet:
        writes = self._edges[: bisect_left(self._edges, _READ)]
        return AccessSet(map(_READ.__add__, writes)) if writes else _NOTHING

    def _combine(self, other: AccessSet, keeps: Callable[[int, int], int]) -> AccessSet:
        ours, theirs = self._edges, other._edges
        edges: list[int] = []
        for edge in sorted({*ours, *theirs}):
            if keeps(bisect_right(ours, edge) % 2, bisect_right(theirs, edge) % 2) != len(edges) % 2:
                edges.append(edge)
        return AccessSet(edges)


_NOTHING = AccessSet()


def _add(sets: dict[tuple[int, int], AccessSet], timing: tuple[int, int], accesses: AccessSet) -> None:
    if accesses:
        sets[timing] = sets.get(timing, _NOTHING) | accesses


class Planner:
    """The plan of one synchronization object on one node."""

    def __init__(self) -> None:
        #: (period, phase) -> the accesses to prepare at each grant for which grant % period == phase.
        self.plan: dict[tuple[int, int], AccessSet] = {}
        #: The same for the other kinds of runs.
        self._shared: dict[tuple[int, int], AccessSet] = {}
        self._irregular: dict[tuple[int, int], AccessSet] = {}
        self._relayed: dict[tuple[int, int], AccessSet] = {}
        #: The runs that a step has lost, and its grant.  They are relayed if another step soon loses them.
        self._lost, self._lost_at = _NOTHING, 0
        #: Before this grant, C reports only unused pages.
        self.quiet_until = 0
        #: The accesses that must not be planned with a period and phase again.
        self._rejected: dict[tuple[int, int], AccessSet] = {}
        self._forget_at = 0
        #: Grant -> the accesses that its step lacked.
        self._history: dict[int, AccessSet] = {}
        #: How many steps have lacked each single page.
        self._misses: Counter[Access] = Counter()
        self._reports = 0
        self._pause = _MAX_REPORTS

    def learn(self, grant: int, used: AccessSet, unused: AccessSet) -> list[Access]:
        """Adjust the plan to what happened in one step.

        Parameters
        ----------
        grant
            The number of the grant with which the step began.
        used
            Pages that were fetched and used, but not because of the plan.
        unused
            Pages that the plan fetched in vain.

        Returns
        -------
        list of Access
            Contested pages: another node takes them away within the step or at irregular times, so no plan
            can avoid their faults.
        """
        due = [(period, phase) for period, phase in self.plan if grant % period == phase]
        planned = relayed = _NOTHING
        for timing in due:
            relayed |= self._relay(grant, timing, used, unused)
        for timing in due:
            planned |= self.plan[timing]
        planned = planned.with_reads()
        contested = AccessSet.of(access for access in used if access.pages <= _CONTESTED_PAGES) & planned
        planned |= relayed.with_reads()
        if grant >= self._forget_at:
            self._rejected, self._forget_at = {}, grant + _MEMORY_GRANTS
            self._forget_misses()
        for timing in due if contested or unused else ():
            self._set_aside(timing, contested, unused)
            self._reject(timing, unused | contested)
        self._pace(grant)
        lacked = (used.bridged() - planned).without_implied_reads()
        self._history = {old: it for old, it in self._history.items() if 0 < grant - old <= 2 * MAX_PERIOD}
        self._history[grant] = lacked
        unplanned = lacked and self._add_repeats(grant, lacked)
        irregular = unplanned and self._count_misses(unplanned)
        _add(self._irregular, (1, 0), irregular)
        return [*contested, *irregular]

    def runs(self) -> list[Run]:
        """Return the plan, with the writes first."""
        parts = self.plan, self._shared, self._irregular, self._relayed
        runs = [
            Run(*access, *timing, kind)
            for kind, part in zip(RunKind, parts, strict=True)
            for timing, accesses in part.items()
            for access in accesses
        ]
        return sorted(runs, key=lambda run: not run.write)[:_MAX_RUNS]

    def _relay(self, grant: int, timing: tuple[int, int], used: AccessSet, unused: AccessSet) -> AccessSet:
        """Relay the long runs whose planned pages were fetched again; return the timing's relayed runs."""
        relayed = self._relayed.get(timing, _NOTHING)
        if not relayed and len(used) < _RELAY_PAGES:
            return relayed
        relayed &= (relayed - unused).write_spans()
        planned = self.plan[timing] | relayed
        lost = planned & used
        if len(lost) >= _RELAY_PAGES:
            spans = AccessSet.of(
                span
                for span in (planned | used).write_spans()
                if len(lost & AccessSet.of([span])) >= max(_RELAY_PAGES, span.pages // _RELAY_SHARE)
            )
            if 0 < grant - self._lost_at <= 2 * MAX_PERIOD:
                relayed |= spans & self._lost
            if spans:
                self._lost, self._lost_at = spans, grant
        longest = sorted(relayed, key=lambda run: run.pages)[-_MAX_RELAYED:]
        relayed = self._relayed[timing] = AccessSet.of(run for run in longest if run.pages >= _RELAY_PAGES)
        if not relayed:
            return relayed
        # Other requests for these pages would break the run apart.
        for part in self.plan, self._shared, self._irregular:
            for other in part if timing[0] == 1 else part.keys() & {timing}:
                part[other] -= relayed.with_reads()
        return relayed

    def _set_aside(self, timing: tuple[int, int], contested: AccessSet, unused: AccessSet) -> None:
        """Turn the contested pages of a timing into shared runs, and drop the unused ones."""
        if timing in self._shared:
            self._shared[timing] -= unused
        if lost := self.plan[timing].with_reads() & contested:
            _add(self._shared, timing, lost)
            self._forget_misses()  # they may become regular once the nodes take turns

    def _forget_misses(self) -> None:
        self._misses.clear()
        self._irregular.clear()

    def _reject(self, timing: tuple[int, int], accesses: AccessSet) -> None:
        before = self.plan[timing]
        if before & accesses:
            after = self.plan[timing] = before & (before - accesses).bridged()
            _add(self._rejected, timing, before - after)

    def _add_repeats(self, grant: int, lacked: AccessSet) -> AccessSet:
        """Plan the accesses that earlier steps lacked too, and return the others."""
        total = len(lacked)
        for period in range(1, MAX_PERIOD + 1):
            if not (again := lacked & self._history.get(grant - period, _NOTHING)):
                continue
            timing = period, grant % period
            again -= self._rejected.get(timing, _NOTHING)
            if again and (2 * len(again) < total or (len(again) == 1 and not self._has_period(period))):
                # This may be chance, so it must happen twice.
                again &= self._history.get(grant - 2 * period, _NOTHING)
            if again:
                self.plan[timing] = (self.plan.get(timing, _NOTHING) | again).bridged()
                lacked -= again
        return lacked

    def _has_period(self, period: int) -> bool:
        rows = chain(self.plan.items(), self._shared.items())
        return period == 1 or any(accesses and timing[0] == period for timing, accesses in rows)

    def _count_misses(self, unplanned: AccessSet) -> AccessSet:
        """Return the single pages that steps keep lacking at irregular times."""
        for rejected in self._rejected.values():  # they get another chance
            unplanned -= rejected
        singles = [access for access in unplanned if access.pages == 1]
        if len(singles) <= _MAX_SINGLES:
            self._misses.update(singles)
        return AccessSet.of(access for access in singles if self._misses[access] >= _MAX_MISSES)

    def _pace(self, grant: int) -> None:
        """Pause if the reports keep coming, because the program's accesses do not repeat."""
        if grant > max([self.quiet_until, *self._history]) + 2 * MAX_PERIOD:
            self._reports, self._pause = 0, _MAX_REPORTS
        self._reports += 1
        if self._reports >= _MAX_REPORTS:
            self.quiet_until = grant + self._pause
            self._reports, self._pause = _MAX_REPORTS // 2 - 1, min(2 * self._pause, _MAX_PAUSE)
