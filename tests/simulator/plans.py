"""Guesses that have nothing to do with the programs: plans, read-ahead and announcements.

A wrong guess may only cost time, so the usual checks must hold.  Objects are acquired at random moments.
Some get arbitrary plans.  The others get the real planner, which learns from random findings.  The threads
that announce pages are imaginary: the node checks only that C answers each of them once, and in time
(ordering rule 68).  It also checks that relays end in time (ordering rule 66).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from dsm._native import ffi, lib
from dsm.base.limits import PREFETCH_PATIENCE_NS
from dsm.errors import Status
from dsm.protocol.coherence.messages import Flag, Message
from dsm.protocol.coherence.prefetch.access_sets import Access
from dsm.protocol.coherence.prefetch.planner import MAX_PERIOD, Planner, Run, RunKind
from simulator.fast_path import FAST_PARTS, FastNode
from simulator.thread import Thread
from simulator.world import Violation

#: The last two share a place in C's table.
_OBJECTS = (1, 2, 3, 259)
#: The documented limit for relayed runs.
_LONGEST_RELAY_NS = 500_000_000


class ArbitraryPlanner(Planner):
    """Draws a new plan after each report."""

    def __init__(self, node: PlanningNode) -> None:
        super().__init__()
        self._node = node

    def runs(self) -> list[Run]:
        """Return random rows, which may overlap or name pages that do not exist."""
        random = self._node.random
        periods = [random.choice((1, 1, 1, 2, MAX_PERIOD)) for _ in range(random.choice((1, 3, 8, 60)))]
        kinds = sorted(random.choices(list(RunKind), (1, 6, 3), k=len(periods)))
        return [
            Run(*self._node.draw_access(), period, random.randrange(period), kind)
            for period, kind in zip(periods, kinds, strict=True)
        ]


class PlanningNode(FastNode):
    """A node that runs plans."""

    GATE_CHANCES = (0, 0, 0, 0, 0, 0, 0.3)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.plans = self.predictor.plans
        self._acquire_chance = self.random.choice((0.05, 0.2, 0.5))
        self.predictor.patience_ns //= self.random.choice((10, 100))  # like the simulated timeouts
        self._pages_planned = self._announcements = 0
        #: Waiter -> the runs that it has announced.  C reads them until it answers.
        self._announced: dict[int, Any] = {}
        #: The accesses that the findings repeat.
        self._habits: list[Access] = []
        self.performers |= {
            lib.DSM_DO_TAKE_USES: self._report_uses,
            lib.DSM_DO_END_PROBE: self._report_unused,
            lib.DSM_DO_ANSWER: self._answer,
        }

    def draw_access(self) -> Access:
        """Draw a run of pages, most often among those that the programs use most."""
        random = self.random
        region = random.choice(list(self.regions.values()))
        page = random.randrange(min(region.pages, random.choice((6, 40, 1000))))
        pages = random.randint(1, random.choice((1, 4, 30, 300)))
        if random.random() < 0.95:
            pages = min(pages, region.pages - page)
        return Access(region.number + (random.random() < 0.02), page, pages, random.random() < 0.4)

    # -- acquires ----------------------------------------------------------------------------------------

    def allocate(self, thread: Thread) -> int:
        """Return a new waiter.  Acquires follow some of the waits, so they end with the programs."""
        # If timeouts caused them, the plans could overload the cluster so that every wait times out.
        if self.random.random() < self._acquire_chance and thread.status != Status.PAGE_TIMEOUT:
            delay = self.random.randrange(self.random.choice((10_000, 300_000, 3_000_000)))
            self.world.after(delay, self.post, (self._acquire, thread.worker.number))
        return super().allocate(thread)

    def _acquire(self, worker: int) -> None:
        random, plans = self.random, self.plans
        if self.is_in_c:
            lib.dsm_predictor_called(self.predictor, worker)
            lib.dsm_worker_called(self.native, worker)
            if random.random() < 0.3:
                self._announce_pages(worker)
            if random.random() < 0.3:
                self._guess_pages()
        number = random.choices(_OBJECTS, (8, 8, 1, 1))[0]
        plan = plans.plans + number % len(plans.plans)
        if number > 1 and plan not in (plans.current, plans.report) and random.random() < 0.5:
            plan.object = number
            self.engine.predictor.install(plan, ArbitraryPlanner(self), random.random() < 0.5)
        lib.dsm_predictor_acquired(self.predictor, number)
        kind = "arbitrary" if number > 1 else "learned"
        self.losses.tally[f"steps with {kind} plans"] += plan.object == number and plan.run_count > 0

    def _guess_pages(self) -> None:
        number, page, pages, _ = self.draw_access()
        if region := self.engine.regions.get(number):
            flags = self.random.choice((0, Flag.WRITE, Flag.FRESH))
            purpose = lib.FOR_CHUNK if page % 2 else lib.FOR_READ_AHEAD
            self.predictor.queued[0] = number, flags, purpose, page, min(page + pages, region.table.pages)
            self.predictor.queued_count = 1

    def _announce_pages(self, worker: int) -> None:
        """Announce runs of one region.  A worker can announce anything, so some do not ascend."""
        accesses = [self.draw_access() for _ in range(self.random.choice((1, 5, 200)))]
        if self.random.random() < 0.9:
            accesses.sort(key=lambda access: access.page)
        longest = self.random.choice((1, 1000))
        edges = [edge for it in accesses for edge in (it.page, it.page + min(it.pages, longest))]
        self._announcements = waiter = self._announcements + 1
        runs = ffi.new("uint64_t[]", edges)
        fields = waiter, worker, accesses[0].region, accesses[0].write, runs, len(accesses)
        announcement = ffi.new("struct dsm_announcement *", fields)[0]  # a tuple would leave the rest unset
        if lib.dsm_predictor_announce(self.predictor, announcement, self.world.now):
            self._announced[waiter] = runs

    def _answer(self, answer: Message, waiter: int) -> None:
        if answer.count > len(self._announced.pop(waiter, ())) // 2:
            raise Violation(f"node {self.number}: C has requested runs that waiter {waiter} did not announce")
        self.losses.tally["announced runs requested"] += answer.count

    def advance_predictor(self) -> int:
        """Check that announcements and deferred requests have deadlines."""
        deadline, now, tally = super().advance_predictor(), self.world.now, self.losses.tally
        if self._announced and not self.dead and not now < deadline <= now + PREFETCH_PATIENCE_NS:
            raise Violation(f"node {self.number}: {list(self._announced)} wait for pages until {deadline}")
        if self.predictor.relay.kept_until == self.native.deadline > now + _LONGEST_RELAY_NS:
            raise Violation(f"node {self.number}: a request is deferred until {self.native.deadline}")
        tally["requests waiting for relayed runs"] += (
            0 < self.native.deadline == self.predictor.relay.kept_until
        )
        tally["pages planned"] += self.predictor.pages_planned - self._pages_planned
        self._pages_planned = self.predictor.pages_planned
        return deadline

    def take_back(self) -> None:
        """End the wait, and check that no thread still waits for announced pages."""
        super().take_back()
        if self._announced and not self.dead:
            raise Violation(f"node {self.number}: the engine runs, but {list(self._announced)} wait in C")

    # -- findings ----------------------------------------------------------------------------------------

    def _report_uses(self, *_: Any) -> None:
        random, habits = self.random, self._habits
        if not habits or random.random() < 0.1:
            habits[:] = [*habits[-3:], self.draw_access()]
        for access in habits:
            if random.random() < 0.8:
                lib.dsm_predictor_found(self.predictor, (lib.DSM_FOUND_USED, *access))

    def _report_unused(self, pages: Message, _: int) -> None:
        self._check_pages(pages, 0)
        if self.random.random() < 0.2:
            page = pages.page + self.random.randrange(pages.count)
            write = bool(pages.flags & Flag.WRITE)
            lib.dsm_predictor_found(self.predictor, (lib.DSM_FOUND_UNUSED, pages.region, page, 1, write))


class GatedNode(PlanningNode):
    """A node that is always short of memory."""

    GATE_CHANCES = (1,)


PLANS_PARTS = replace(FAST_PARTS, node=PlanningNode)
#: For tests that bring their own programs.
FAST_VARIANTS = {"fast_path": FAST_PARTS, "plans": PLANS_PARTS, "gated": replace(FAST_PARTS, node=GatedNode)}
