"""The planner: learns which pages this node needs after the grants of one barrier, lock or other object.

Grants are numbered, and a *step* is the time until the node's next grant.  Pages that had to be fetched in
two steps, up to `MAX_PERIOD` grants apart, are planned for every further step at that distance.  Each run of
pages has its own period.  ``plans.c`` carries out the plan, and reports the steps that
did not fit it.

A plan that works hides the faults that taught it.  So C probes some steps, and the planner drops the pages
that went unused.  docs/internals/plans.md explains the design.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import chain
from typing import NamedTuple

from dsm.protocol.coherence.hold import key_of
from dsm.protocol.coherence.prefetch.strides import close_narrow_gaps

MAX_PERIOD = 8
#: Maximum number of runs in a plan, apart from relayed ones.
_MAX_RUNS = 32768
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
#: Reads and relayed runs include gaps of up to this many pages: one long run costs less than two short ones.
_GAP_PAGES = 4
#: Such a gap is at most this many times as long as the next run, which limits the wasted bytes.
_GAP_RATIO = 1.5
#: A run of at least this many pages repeats as a whole even if an earlier step skipped gaps of `_GAP_PAGES`.
_WHOLE_PAGES = 64
#: Writes are relayed once two steps have each lost `_RELAY_PAGES` and 1/`_RELAY_SHARE` of their pages.
_RELAY_PAGES, _RELAY_SHARE = 32, 4
#: The share for scattered writes, which need no plan.
_SCATTERED_RELAY_SHARE = 6
#: For both shares, gaps of up to this many pages count as written.
_DENSE_GAP_PAGES = 16
#: Repeated faults on fewer pages start a relay only in clusters of up to this many nodes, because each node
#: adds its transfers to the step.
_MAX_SPARSE_NODES = 4
#: At least 1/`_REPEATED_SHARE` of the faults must then be on planned pages, which excludes random writes.
_REPEATED_SHARE = 2
#: A *span* is a series of writes with gaps of up to this many pages (`DSM_SPAN_GAP` in C).
_SPAN_GAP_PAGES = 64
#: Maximum number of relayed spans with the same period and phase.
_MAX_SPANS = 8
#: Added to the key of a page for a read.  Writes come first, because a writable page is also readable.
_READ = 1 << 96
#: The distance between the keys of two regions.
_REGION = key_of(1, 0)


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
    #: Several nodes write to many pages of a span in one step.  Each keeps them until it synchronizes.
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


def _key(region: int, page: int, write: bool) -> int:
    return region * _REGION + page + (0 if write else _READ)


def _bridge(edges: list[int], longest_gap: int, ratio: float = math.inf) -> list[int]:
    """Remove the edges of short gaps that are at most `ratio` times as long as the next run."""
    kept: list[int] = []
    for start, end in zip(edges[::2], edges[1::2], strict=True):
        if kept and start - kept[-1] <= min(longest_gap, ratio * (end - start)):
            kept[-1] = end
        else:
            kept += start, end
    return kept


def _intersect(ours: list[int], theirs: list[int]) -> list[int]:
    """Return the edges of the common runs.  Two runs overlap where a start comes before the previous end."""
    starts, ends = sorted(ours[::2] + theirs[::2]), sorted(ours[1::2] + theirs[1::2])
    return [edge for run in zip(starts[1:], ends, strict=False) if run[0] < run[1] for edge in run]


def _invert(edges: list[int]) -> list[int]:
    return [-1, *edges, 2 * _READ]


class AccessSet:
    """An immutable set of accesses to pages, stored as the ascending edges of its runs."""

    __slots__ = ("_edges",)

    def __init__(self, edges: Iterable[int] = ()) -> None:
        self._edges = list(edges)

    @classmethod
    def of(cls, accesses: Iterable[tuple[int, int, int, bool]]) -> AccessSet:
        """Return the set of these runs, which may overlap."""
        edges: list[int] = []
        runs = [(_key(region, page, write), pages) for region, page, pages, write in accesses]
        for start, pages in sorted(runs):
            if edges and start <= edges[-1]:
                edges[-1] = max(edges[-1], start + pages)
            else:
                edges += start, start + pages
        return cls(edges)

    def __iter__(self) -> Iterator[Access]:
        return map(Access._make, self.rows())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AccessSet) and self._edges == other._edges

    def __contains__(self, access: Access) -> bool:
        """Return whether the set has the first page of a run."""
        return bisect_right(self._edges, _key(access.region, access.page, access.write)) % 2 == 1

    def __bool__(self) -> bool:
        return bool(self._edges)

    def __len__(self) -> int:
        """Return the number of pages."""
        return sum(self._edges[1::2]) - sum(self._edges[::2])

    def __and__(self, other: AccessSet) -> AccessSet:
        return AccessSet(_intersect(self._edges, other._edges)) if self._edges and other._edges else _NOTHING

    def __or__(self, other: AccessSet) -> AccessSet:
        if not (self._edges and other._edges):
            return self or other
        return AccessSet(_intersect(_invert(self._edges), _invert(other._edges))[1:-1])

    def __sub__(self, other: AccessSet) -> AccessSet:
        if not (self._edges and other._edges):
            return self
        return AccessSet(_intersect(self._edges, _invert(other._edges)))

    def rows(self) -> list[tuple[int, int, int, bool]]:
        """Return the fields of each run's `Access`, which is faster than iterating."""
        runs = zip(self._edges[::2], self._edges[1::2], strict=True)
        return [
            (start % _READ // _REGION, start % _REGION, end - start, start < _READ) for start, end in runs
        ]

    def with_lengths(self, least: int, most: int = _REGION) -> AccessSet:
        """Return the runs that have `least` to `most` pages."""
        runs = zip(self._edges[::2], self._edges[1::2], strict=True)
        return AccessSet([edge for run in runs if least <= run[1] - run[0] <= most for edge in run])

    def bridged(self) -> AccessSet:
        """Add the short gaps between reads, and the narrow ones between writes."""
        if len(self._edges) <= 2:
            return self
        first_read = bisect_left(self._edges, _READ)
        writes, reads = self._edges[:first_read], self._edges[first_read:]
        return AccessSet(close_narrow_gaps(writes) + _bridge(reads, _GAP_PAGES, _GAP_RATIO))

    def write_spans(self, longest_gap: int = _SPAN_GAP_PAGES) -> AccessSet:
        """Return the writes, with the short gaps between them."""
        return AccessSet(_bridge(self._edges[: bisect_left(self._edges, _READ)], longest_gap))

    def spans_touching(self, other: AccessSet) -> AccessSet:
        """Return the writes of the spans that have a page in `other`."""
        return self & self.write_spans().runs_touching(other)

    def spans_covered_by(self, other: AccessSet, share: int, longest_gap: int = _SPAN_GAP_PAGES) -> AccessSet:
        """Return the writes of each span where `other` covers `_RELAY_PAGES` pages and 1/`share` of them."""
        common = self & other
        spans = self.write_spans(longest_gap).with_lengths(_RELAY_PAGES).runs_touching(common)
        return self & AccessSet.of(
            span for span in spans if common.count_in(span) >= max(_RELAY_PAGES, self.count_in(span) // share)
        )

    def runs_touching(self, other: AccessSet) -> AccessSet:
        """Return the whole runs that have a page in `other`."""
        ends = {bisect_right(self._edges, start) for start in (self & other)._edges[::2]}
        return AccessSet(edge for end in sorted(ends) for edge in self._edges[end - 1 : end + 1])

    def count_in(self, span: Access) -> int:
        """Return how many pages the set has in a span.  No run may cross the span's ends."""
        start = _key(span.region, span.page, span.write)
        first, end = bisect_left(self._edges, start), bisect_right(self._edges, start + span.pages)
        return len(AccessSet(self._edges[first:end]))

    def of_kinds(self, reads: bool, writes: bool) -> AccessSet:
        """Return the reads, the writes, or both."""
        first_read = bisect_left(self._edges, _READ)
        return AccessSet(self._edges[0 if writes else first_read : None if reads else first_read])

    def with_reads(self) -> AccessSet:
        """Add a read for each write."""
        return self | self._implied_reads()

    def without_implied_reads(self) -> AccessSet:
        """Remove the reads of pages that are also written."""
        return self - self._implied_reads()

    def _implied_reads(self) -> AccessSet:
        writes = self._edges[: bisect_left(self._edges, _READ)]
        return AccessSet(map(_READ.__add__, writes)) if writes else _NOTHING


_NOTHING = AccessSet()


def _add(sets: dict[tuple[int, int], AccessSet], timing: tuple[int, int], accesses: AccessSet) -> None:
    if accesses:
        sets[timing] = sets.get(timing, _NOTHING) | accesses


def _due(grant: int, *parts: dict[tuple[int, int], AccessSet]) -> AccessSet:
    """Return the accesses that these parts of a plan have for a grant."""
    due = _NOTHING
    for part in parts:
        for (period, phase), accesses in part.items():
            if grant % period == phase:
                due |= accesses
    return due


def _recent(steps: dict[int, AccessSet], grant: int) -> dict[int, AccessSet]:
    """Return the steps that began at most two of the longest periods before this grant."""
    return {old: it for old, it in steps.items() if 0 < grant - old <= 2 * MAX_PERIOD}


class Planner:
    """The plan of one synchronization object on one node."""

    def __init__(self) -> None:
        #: (period, phase) -> the accesses to prepare at each grant for which grant % period == phase.
        self.plan: dict[tuple[int, int], AccessSet] = {}
        #: The same for the other kinds of runs.
        self._shared: dict[tuple[int, int], AccessSet] = {}
        self._irregular: dict[tuple[int, int], AccessSet] = {}
        self._relayed: dict[tuple[int, int], AccessSet] = {}
        #: Grant -> the runs that its step has lost.  They are relayed if another step soon loses them.
        self._lost: dict[int, AccessSet] = {}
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

    def learn(
        self,
        grant: int,
        used: AccessSet,
        unused: AccessSet,
        is_overtaken: Sequence[bool] = (False, False),
        taken: AccessSet = _NOTHING,
        nodes: int = 2,
    ) -> list[Access]:
        """Adjust the plan to what happened in one step.

        Parameters
        ----------
        grant
            The number of the grant with which the step began.
        used
            Pages that were fetched and used, but not because of the plan.
        unused
            Pages that the plan fetched in vain.
        is_overtaken
            For reads and for writes: whether a thread faulted before the plan had requested all such runs.
            Planned pages in `used` then need not have been lost.
        taken
            Among scattered writes, the pages that another node has taken for writing during the step.
        nodes
            The number of nodes in the cluster.

        Returns
        -------
        list of Access
            Contested pages: another node takes them away within the step or at irregular times, so no plan
            can avoid their faults.
        """
        if any(is_overtaken):
            used -= _due(grant, self.plan).with_reads().of_kinds(*is_overtaken) - taken
        new_relays = self._plan_relays(grant, used, taken, nodes)
        relayed = _NOTHING
        due = sorted((period, phase) for period, phase in self.plan if grant % period == phase)
        for timing in due:
            relayed |= self._relay(grant, timing, used, unused, new_relays)
        planned = _due(grant, self.plan).with_reads()
        # A relay needs a second loss, which C would hide if these pages counted as contested.
        lost_once = self._lost.get(grant, _NOTHING) - new_relays
        contested = (used.with_lengths(1, _CONTESTED_PAGES) & planned) - lost_once
        planned |= relayed.with_reads()
        if not 0 < self._forget_at - grant <= _MEMORY_GRANTS:  # C counts anew after it has evicted a plan
            self._rejected, self._forget_at = {}, grant + _MEMORY_GRANTS
            self._forget_misses()
        for timing in due if contested or unused else ():
            self._set_aside(timing, contested, unused)
            self._reject(timing, unused | contested)
        self._pace(grant)
        lacked = (used.without_implied_reads().bridged() - planned).without_implied_reads()
        self._history = _recent(self._history, grant)
        self._history[grant] = lacked
        unplanned = lacked and self._add_repeats(grant, lacked)
        irregular = unplanned and self._count_misses(unplanned)
        _add(self._irregular, (1, 0), irregular)
        return [*contested, *irregular]

    def forget(self, region: int) -> None:
        """Drop the runs of a destroyed region, and end any pause that its accesses have caused."""
        gone = AccessSet.of([Access(region, 0, _REGION - 1, True)]).with_reads()
        if any(lacked & gone for lacked in self._history.values()):
            self.quiet_until, self._reports, self._pause = 0, 0, _MAX_REPORTS
        for part in self.plan, self._shared, self._irregular, self._relayed, self._rejected:
            for timing in part:
                part[timing] -= gone
        for access in [it for it in self._misses if it.region == region]:
            del self._misses[access]

    def parts(self) -> list[dict[tuple[int, int], AccessSet]]:
        """Return a copy of the plan's accesses, for each `RunKind`."""
        return [dict(part) for part in (self.plan, self._shared, self._irregular, self._relayed)]

    def added(self, before: list[dict[tuple[int, int], AccessSet]], grant: int) -> AccessSet:
        """Return the accesses that each kind of run has gained for a grant since `before` was copied."""
        added = _NOTHING
        for part, earlier in zip(self.parts(), before, strict=True):
            if part != earlier:
                added |= _due(grant, part).with_reads() - _due(grant, earlier).with_reads()
        return added

    def runs(self) -> list[Run]:
        """Return the plan: first the writes, and last the relayed runs, which may have to wait."""
        runs = [
            Run._make((*row, *timing, kind))
            for kind, part in zip(RunKind, self.parts(), strict=True)
            for timing, accesses in part.items()
            for row in accesses.rows()
        ]
        others = sorted((it for it in runs if it.kind is not RunKind.RELAYED), key=lambda it: not it.write)
        # Every node must find the lead page in the same span.
        return others[:_MAX_RUNS] + sorted(it for it in runs if it.kind is RunKind.RELAYED)

    def _plan_relays(self, grant: int, used: AccessSet, taken: AccessSet, nodes: int) -> AccessSet:
        """Plan and return the writes of the spans that have lost pages in this step and a recent one."""
        # Shared runs near the new faults count too, because C hides their faults.
        used = (used | _due(grant, self._shared)).spans_touching(used)
        if len(used) < _RELAY_PAGES:
            return _NOTHING
        planned = _due(grant, self.plan, self._shared, self._relayed)
        written = planned | used
        dense = written.write_spans(_DENSE_GAP_PAGES)
        lost = dense.spans_covered_by(planned & used, _RELAY_SHARE, longest_gap=0)
        lost |= dense.spans_covered_by(taken & used, _SCATTERED_RELAY_SHARE, longest_gap=0)
        lost &= written
        if nodes <= _MAX_SPARSE_NODES:
            repeated = used.spans_covered_by(planned, _REPEATED_SHARE)
            lost |= written.spans_covered_by(repeated.write_spans(), _RELAY_SHARE)
        self._lost = _recent(self._lost, grant)
        found = _NOTHING
        for earlier, runs in reversed(self._lost.items()):
            again, period = lost.spans_touching(runs) - found, grant - earlier
            if period <= MAX_PERIOD:
                unplanned = again - again.spans_covered_by(planned, _SCATTERED_RELAY_SHARE)
                _add(self.plan, (period, grant % period), unplanned)
            found |= again
        self._lost[grant] = lost
        return found

    def _relay(
        self, grant: int, timing: tuple[int, int], used: AccessSet, unused: AccessSet, new: AccessSet
    ) -> AccessSet:
        """Revise the relayed runs of a timing, add those among `new` that it has planned, and return all."""
        relayed = self._relayed.get(timing, _NOTHING)
        if not relayed and not new:
            return relayed
        kept = relayed & (relayed - unused).write_spans(_GAP_PAGES)
        # After a large change, the nodes may write to separate parts, and need not wait for each other.
        relayed = kept if len(relayed - kept) <= len(relayed) // _RELAY_SHARE else _NOTHING
        planned = self.plan[timing] | self._shared.get(timing, _NOTHING) | relayed
        relayed = (planned | used).spans_touching(relayed)
        relayed |= new.spans_covered_by(planned, _SCATTERED_RELAY_SHARE)
        spans = sorted(relayed.write_spans().with_lengths(_RELAY_PAGES), key=lambda span: span.pages)
        relayed = self._relayed[timing] = relayed.write_spans(_GAP_PAGES) & AccessSet.of(spans[-_MAX_SPANS:])
        if not relayed:
            return relayed
        # A node that goes first lacks no pages, so the period may seem longer than it is.
        if timing[0] > 1 and len(relayed & self._needs(grant - 1)) >= len(relayed) // _RELAY_SHARE:
            timing = 1, 0
            self.plan.setdefault(timing, _NOTHING)
            relayed |= self._relayed.get(timing, _NOTHING)
        # Other requests for these pages would break the run apart.
        for part in self.plan, self._shared, self._irregular, self._relayed:
            for period, phase in part:
                if period % timing[0] == 0 and phase % timing[0] == timing[1]:
                    part[period, phase] -= relayed.with_reads()
        self._relayed[timing] = relayed
        return relayed

    def _needs(self, grant: int) -> AccessSet:
        """Return the accesses that a recent step lacked, or that the plan has for it."""
        return self._history.get(grant, _NOTHING) | _due(grant, self.plan, self._relayed)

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
            after = self.plan[timing] = before & (before - accesses).without_implied_reads().bridged()
            _add(self._rejected, timing, before - after)

    def _add_repeats(self, grant: int, lacked: AccessSet) -> AccessSet:
        """Plan the accesses that earlier steps lacked too, and return the others."""
        total = len(lacked)
        for period in range(1, MAX_PERIOD + 1):
            if not (again := lacked & self._history.get(grant - period, _NOTHING)):
                continue
            timing = period, grant % period
            # Fill short gaps in long runs, or each piece would be probed and each gap reported.
            again |= (lacked.with_lengths(_WHOLE_PAGES) - again).with_lengths(1, _GAP_PAGES)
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
        singles = unplanned.with_lengths(1, 1)
        if len(singles) <= _MAX_SINGLES:
            self._misses.update(singles)
        return singles & AccessSet.of(it for it, misses in self._misses.items() if misses >= _MAX_MISSES)

    def _pace(self, grant: int) -> None:
        """Pause if the reports keep coming, because the program's accesses do not repeat."""
        if grant > max([self.quiet_until, *self._history]) + 2 * MAX_PERIOD:
            self._reports, self._pause = 0, _MAX_REPORTS
        self._reports += 1
        if self._reports >= _MAX_REPORTS:
            self.quiet_until = grant + self._pause
            self._reports, self._pause = _MAX_REPORTS // 2 - 1, min(2 * self._pause, _MAX_PAUSE)
