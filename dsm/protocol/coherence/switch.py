"""Switches a `release` region from the single-writer to the multiple-writer protocol, once and on all nodes.

The coordinator (`SwitchSequencer`) announces four steps.  Each begins when every node has finished the
previous one or has been announced as dead.  On each node, `RegionSwitch` carries them out:

1. `FREEZE`: send no more requests, and wait for the answers to earlier ones.  Faults keep waiting.
2. `HAND_OVER`: once the directory is idle, tell the holders of its pages the owner and the copyset.
3. `CONVERT`: replace the `AdaptiveRegion` with a paused `ReleaseRegion`, in which each owner is the home.
   From now on, the node's releases and acquires cover the region.
4. `RESUME`: serve the waiting faults, prefetches, pins, rehomings and evictions.

An EXCLUSIVE page becomes private, and a SHARED one a clean copy.  The directory node of a page is also its
arbiter, so it keeps a pointer to the home.  Homes that alternate would split every later transfer into many
messages, so the main owner of such a chunk requests all its homes when it resumes.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from dsm.errors import WireError
from dsm.protocol.coherence.adaptive import AdaptiveRegion
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import HomeGroup, HomeReport, SendHomeReport, StepDone, SwitchStep
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import Copysets, nodes_in
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST, PageTable
from dsm.protocol.coherence.release.fence import Fence
from dsm.protocol.coherence.release.home_table import Phase
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.rehoming import RehomeRequest

#: Number of pages that one `HomeReport` may cover, which bounds its size.
_REPORT_PAGES = 1 << 18
#: A report ends after the group with which its runs and holders reach this number.
_REPORT_ITEMS = 1 << 16
#: A chunk gets a single home if its owner changes more often than this from one touched page to the next.
_MAX_OWNER_CHANGES = 4
_EXCLUSIVE_RUN = re.compile(b"%c+" % State.EXCLUSIVE)


class SwitchSequencer:
    """The coordinator's part: announces the steps of each switch.

    Parameters
    ----------
    announce
        ``announce(region, step, done)`` sends a step to all nodes.  It calls ``done()`` when each has
        finished the step, or when the others have been sent the announcement of its death.
    """

    def __init__(self, announce: Callable[[int, SwitchStep, Callable[[], None]], None]) -> None:
        self._announce = announce
        #: Region -> the latest step that was announced.  A node that joins starts with this step.
        self.steps: dict[int, SwitchStep] = {}

    def begin(self, region: int) -> None:
        """Switch a region, unless another node has already asked for that."""
        if region not in self.steps:
            self._take(region, SwitchStep.FREEZE)

    def forget(self, region: int) -> None:
        """Stop switching a destroyed region."""
        self.steps.pop(region, None)

    def _take(self, region: int, step: SwitchStep) -> None:
        self.steps[region] = step
        self._announce(region, step, partial(self._finished, region, step))

    def _finished(self, region: int, step: SwitchStep) -> None:
        if region in self.steps and step is not SwitchStep.RESUME:  # ordering rule 73
            self._take(region, SwitchStep(step + 1))


class RegionSwitch:
    """One node's part in the switch of one region.

    Parameters
    ----------
    region
        The region, which this freezes.
    fence
        The node's fence.
    replace
        Called with the new region when it takes the place of `region`.
    """

    def __init__(
        self, region: AdaptiveRegion, fence: Fence, replace: Callable[[ReleaseRegion], None]
    ) -> None:
        self.old = region
        self.new: ReleaseRegion | None = None
        self._engine: EngineBase = region.engine
        self._fence = fence
        self._replace = replace
        #: The latest step that was announced, and the number of the latest one that this node has finished.
        self.step = SwitchStep.FREEZE
        self.finished = 0
        #: The homes that this node has learned, from its own directory and from others.
        self._groups: list[HomeGroup] = []
        #: Node -> number of reports that it has yet to acknowledge.
        self._unacknowledged: Counter[int] = Counter()
        region.freeze(self.advance)

    def advance(self) -> None:
        """Finish the announced steps as far as possible.  A node that has just joined takes several."""
        steps = self._drain, self._hand_over, self._convert, self._resume
        while self.finished < self.step and steps[self.finished]():
            self.finished += 1
            self._engine.effects.append(StepDone(self.old.number, SwitchStep(self.finished)))

    # -- FREEZE ----------------------------------------------------------------------------------------------

    def _drain(self) -> bool:
        return not (self.old.requester.requests or self.old.evictor.steps)  # ordering rule 71

    # -- HAND_OVER -------------------------------------------------------------------------------------------

    def _hand_over(self) -> bool:
        old = self.old
        if not old.is_handed_over:
            if old.directory.busy:  # ordering rule 71
                return False
            old.is_handed_over = True
            groups = [*_directory_groups(old.table), *_advice(old.table, old.placement.chunk_pages)]
            self._groups += groups
            self._report(groups)
        return (+self._unacknowledged).keys() <= self._engine.dead  # ordering rule 72

    def _report(self, groups: list[HomeGroup]) -> None:
        unsent: dict[int, list[HomeGroup]] = defaultdict(list)
        items: Counter[int] = Counter()
        for group in groups:
            for node in group.holders:
                unsent[node].append(group)
                items[node] += len(group.runs) + len(group.holders)
                if items[node] >= _REPORT_ITEMS:
                    self._send(node, unsent.pop(node))
                    del items[node]
        for node, rest in unsent.items():
            self._send(node, rest)

    def _send(self, node: int, groups: list[HomeGroup]) -> None:
        if node != self._engine.node:
            self._unacknowledged[node] += 1
            self._engine.effects.append(SendHomeReport(node, HomeReport(self.old.number, groups)))

    def receive(self, sender: int, report: HomeReport) -> None:
        """Handle a directory's report or its acknowledgement; raise `WireError` if it is invalid."""
        if report.groups:
            self._check(sender, report)
            self._groups += report.groups
            self._engine.effects.append(SendHomeReport(sender, HomeReport(report.region, [])))
        elif self._unacknowledged[sender]:
            self._unacknowledged[sender] -= 1
            self.advance()
        else:
            raise WireError(
                f"node {sender} acknowledged a home report for region {report.region}, but none is in flight"
            )

    def _check(self, sender: int, report: HomeReport) -> None:
        table = self.old.table
        for group in report.groups:
            for page, count in group.runs:
                end = page + count
                if self.new or end > table.pages or self.old.placement.directory(page) != sender:
                    raise WireError(f"node {sender} cannot report the homes of pages {page}+{count}")
                is_home = group.home == self._engine.node and not group.is_advice
                if is_home and table.present_end(page, end, False) < end:
                    raise WireError(f"node {sender} made this node the home of absent pages {page}+{count}")

    # -- CONVERT ---------------------------------------------------------------------------------------------

    def _convert(self) -> bool:
        old = self.old
        if old.holder.pending:  # for requests that are void, or whose nodes have died
            return False
        old.table.copysets = Copysets(old.table.pages)
        self.new = new = self._fence.add_region(old.info, old.table)
        new.placement.phase = Phase.SERVING
        new.invalidations = old.invalidations
        self._set_homes(new)
        self._move_waits(new)
        self._replace(new)
        return True

    def _set_homes(self, new: ReleaseRegion) -> None:
        node, dead = self._engine.node, self._engine.dead
        for group in (each for each in self._groups if not each.is_advice):
            others = sum(1 << each for each in group.holders if each != node and each not in dead)
            is_copy = group.home != node and node in group.holders
            for page, count in group.runs:
                new.placement.set(page, count, group.home)
                if is_copy:
                    new.requester.in_copyset[page : page + count] = True
                elif group.home == node and others:
                    new.table.copysets.assign(page, count, others)
        if dead:  # a dead directory has not reported its pages, but an EXCLUSIVE one has no other copy
            for part in sparse.parts(new.table.states):
                for run in _EXCLUSIVE_RUN.finditer(new.table.state, part.start, part.stop):
                    new.placement.set(run.start(), run.end() - run.start(), node)

    def _move_waits(self, new: ReleaseRegion) -> None:
        before, after = self.old.requester, new.requester
        after.waiting = before.waiting
        for bulk in before.bulks.active:
            if bulk in before.bulks.rehomings:
                rehoming = RehomeRequest(bulk.page, bulk.end - bulk.page, bulk.waiter, bulk.age, bulk.write)
                after.rehomings.active.append(rehoming)
            else:
                bulk.requested = bulk.cursor
                after.bulks.active.append(bulk)
        for eviction in self.old.postponed_evictions:
            new.evict(*eviction)

    # -- RESUME ----------------------------------------------------------------------------------------------

    def _resume(self) -> bool:
        new = self.new
        assert new is not None
        new.placement.phase = Phase.RUNNING
        self._gather_homes(new)
        new.requester.serve_waiters(0, new.table.pages)
        new.requester.rehomings.advance()
        self._fence.advance()
        return True

    def _gather_homes(self, new: ReleaseRegion) -> None:
        engine = self._engine
        for group in self._groups:
            for run in group.runs if group.is_advice and group.home == engine.node else ():
                if engine.has_room(new.number, *run, False):
                    new.requester.rehomings.request(*run)


def _directory_groups(table: PageTable) -> Iterator[HomeGroup]:
    """Yield the touched pages of a directory, grouped by owner and copyset."""
    for part in sparse.parts(table.owners, most=_REPORT_PAGES):
        if not table.owners[part].any():
            continue
        groups: dict[tuple[int, int], list[tuple[int, int]]] = defaultdict(list)
        for run in table.directory_runs(part.start, part.stop - part.start):
            if owner := table.owner[run[0]]:
                groups[owner, table.copysets.of(run[0])].append(run)
        for (owner, copyset), runs in groups.items():
            # The home of a lost page is the dead node, so that the page stays lost (ordering rule 74).
            home = owner - LOST if owner >= LOST else owner - 1
            yield HomeGroup(home, list(nodes_in(copyset)), runs)


def _advice(table: PageTable, chunk_pages: int) -> Iterator[HomeGroup]:
    """Yield the chunks of a directory whose owners alternate, each with the node that owns most of it."""
    for part in sparse.parts(table.owners, most=_REPORT_PAGES):
        pages = part.start + np.flatnonzero(table.owners[part])
        pages = pages[table.owners[pages] < LOST]
        changes = pages[1:][np.diff(table.owners[pages]) != 0]
        for chunk, count in Counter((changes // chunk_pages).tolist()).items():
            if count > _MAX_OWNER_CHANGES:
                owners = table.owners[chunk * chunk_pages :][:chunk_pages]
                home = int(np.bincount(owners)[1:LOST].argmax())
                yield HomeGroup(home, [home], [(chunk * chunk_pages, len(owners))], is_advice=True)
