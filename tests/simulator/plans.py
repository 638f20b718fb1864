"""Prefetch plans that have nothing to do with the programs, granted at random moments.

A wrong plan may only cost time, so the usual checks must hold.  Some objects get arbitrary plans.  The others
get the real planner, which learns from random findings.  The granted threads are imaginary: the node checks
only that C resumes each of them once, and in time (ordering rule 77).  So are the arrivals at barriers, whose
rounds match those of other nodes only by chance (ordering rule 78), and the threads that announce random
pages (ordering rule 80).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from dsm._native import ffi, lib
from dsm.base.limits import PLAN_DEFERRAL_NS, PLAN_TIMEOUT_NS
from dsm.errors import Status
from dsm.protocol.coherence.messages import Flag, Kind, Message
from dsm.protocol.coherence.prefetch.planner import MAX_PERIOD, Access, Planner, Run, RunKind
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
        kinds = random.choices(list(RunKind), (6, 3, 1, 3), k=len(periods))
        return [
            Run(*self._node.draw_access(), period, random.randrange(period), kind)
            for period, kind in zip(periods, kinds, strict=True)
        ]


class PlanningNode(FastNode):
    """A node that runs plans."""

    GATE_CHANCES = (0, 0, 0, 0, 0, 0, 0.3)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.plans = self.handover.plans.native
        self._grant_chance = self.random.choice((0.05, 0.2, 0.5))
        self._grants = 0
        self._arrival_chance = self.random.choice((0, 0.5, 0.9))
        self.plans.deferral_ns //= self.random.choice((10, 100))  # in proportion to the simulated timeouts
        #: Waiter -> when its timeout began: at the first pass after its grant, or with the latest page.
        self._withheld: dict[int, int | None] = {}
        self._pages_planned = 0
        #: Waiter -> the runs that it has announced.  C reads them until it answers.
        self._announced: dict[int, Any] = {}
        #: The accesses that the findings repeat.
        self._habits: list[Access] = []
        self.performers |= {
            lib.DSM_DO_WATCH: self._watch,
            lib.DSM_DO_PROBE: self._check_pages,
            lib.DSM_DO_POPULATE: self._check_pages,
            lib.DSM_DO_TAKE_USES: self._report_uses,
            lib.DSM_DO_END_PROBE: self._report_unused,
            lib.DSM_DO_RESUME: self._resume,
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

    # -- grants ------------------------------------------------------------------------------------------

    def allocate(self, thread: Thread) -> int:
        """Return a new waiter.  Grants follow some of the waits, so they end with the programs."""
        # If timeouts caused grants, the plans could overload the cluster so that every wait times out.
        if self.random.random() < self._grant_chance and thread.status != Status.PAGE_TIMEOUT:
            delay = self.random.randrange(self.random.choice((10_000, 300_000, PLAN_TIMEOUT_NS)))
            self.world.after(delay, self.post, (self._grant, thread.worker.number))
        return super().allocate(thread)

    def offers(self) -> dict[Callable[[Any], None], Callable[[Any], bool]]:
        """Return how to offer an event to C, by the handler that the engine would need."""
        return super().offers() | {self._grant: self._grant}

    def _offer_fault(self, what: tuple[Thread, int, int, bool]) -> bool:
        if what[3]:
            self.call_c(lib.dsm_early_will_write, self.plans, *what[1:3])
        is_taken = super()._offer_fault(what)
        if is_taken:
            lib.dsm_plans_faulted(self.plans, *what[1:4])
            lib.dsm_early_faulted(self.plans, *what[1:3])
        return is_taken

    def _grant(self, worker: int) -> bool:
        random, plans = self.random, self.plans
        if self.is_parked:
            return True
        if self.is_in_c:
            self.call_c(lib.dsm_fast_called, self.native, worker, self._poll_holds())
            self._end_task()
            if random.random() < 0.3:
                self._announce_pages(worker)
        number = random.choices(_OBJECTS, (8, 8, 1, 1))[0]
        if self.is_in_c and plans.current and random.random() < self._arrival_chance:
            number = plans.current.object
            self._arrive(number)
            if random.random() < 0.3:  # other nodes are late
                return True
        plan = plans.plans + number % len(plans.plans)
        if number > 1 and plan not in (plans.current, plans.report) and random.random() < 0.5:
            plan.object = number
            self.handover.plans.install(plan, ArbitraryPlanner(self), random.random() < 0.5)
            plan.runs[0].urgent_until = plan.grant + random.randrange(8)
            for run in plan.runs[0 : plan.run_count]:
                run.failures = random.choice((0, 0, 3, 6))  # the stages of early.c
        for _ in range(random.choice((1, 1, 3))):
            self._grants += 1
            if lib.dsm_plans_grant(plans, number, self._grants):
                self._withheld[self._grants] = None
                kind = "arbitrary" if number > 1 else "learned"
                self.losses.tally[f"grants withheld for {kind} plans"] += 1
        return True

    def _end_task(self) -> None:
        """Make an atomic call, and usually pretend that quick tasks have written to some page."""
        self.call_c(lib.dsm_migration_called, self.plans, True, self.world.now)
        if self.random.random() < self._arrival_chance:
            region, page, _, _ = self.draw_access()
            migration = self.plans.migration
            migration.region, migration.page, migration.advances = region, page, page % 2
            migration.may_request = True

    def _announce_pages(self, worker: int) -> None:
        """Announce runs of one region.  A worker can announce anything, so some do not ascend."""
        accesses = [self.draw_access() for _ in range(self.random.choice((1, 5, 200)))]
        if self.random.random() < 0.9:
            accesses.sort(key=lambda access: access.page)
        longest = self.random.choice((1, 1000))
        edges = [edge for it in accesses for edge in (it.page, it.page + min(it.pages, longest))]
        self._grants += 1
        runs = ffi.new("uint64_t[]", edges)
        fields = self._grants, accesses[0].region, accesses[0].write, runs, len(accesses)
        announcement = ffi.new("struct dsm_announcement *", fields)[0]  # a tuple would leave the rest unset
        if lib.dsm_gather_add(self.plans, announcement, worker, self.world.now):
            self._announced[self._grants] = runs

    def _answer(self, answer: Message, waiter: int) -> None:
        if answer.count > len(self._announced.pop(waiter, ())) // 2:
            raise Violation(f"node {self.number}: C has requested runs that waiter {waiter} did not announce")
        self.losses.tally["announced runs requested"] += answer.count

    def _advance_announcements(self, now: int) -> None:
        deadline = self.call_c(lib.dsm_gather_advance, self.plans, now)
        self.pass_at(deadline)
        if self._announced and not self.dead and not now < deadline <= now + PLAN_DEFERRAL_NS:
            raise Violation(f"node {self.number}: {list(self._announced)} wait for pages until {deadline}")

    def _arrive(self, barrier: int) -> None:
        """Arrive at one of two rounds, and usually pretend that quick rounds have led to it."""
        plans, now, round = self.plans, self.world.now, self.random.randrange(2)
        if self.random.random() < 0.9:
            self.native.next_round, self.native.defer_until = barrier << 32 | round, now + 1
            plans.early.longest_ns = self.random.choice((0, 1 << 40))
            plans.early.quick_rounds, plans.early.arrived_at = 100, now
        self.call_c(lib.dsm_early_arrive, plans, barrier, round, self.random.choice((0, 0, 1, 1, 2)), now)
        self.pass_at(self.call_c(lib.dsm_early_advance, plans, now))

    def _read_before_upgrade(self) -> None:
        """Pretend that a waiting invalidation is a child's early upgrade, and maybe that the root reads."""
        native, plans, plan = self.native, self.plans, self.plans.current
        waiting = [it for it in native.inbox[0 : native.inbox_count] if it.kind == Kind.INVALIDATE]
        if not (waiting and plan and plan.run_count and self.random.random() < self._arrival_chance):
            return
        request, run, early = waiting[0], plan.runs[0], plans.early
        page = run.region, run.page = request.region, request.page
        run.count, run.write, run.period, run.phase, run.kind = 1, True, 1, 0, RunKind.SHARED
        request.value = native.next_round = early.round = plan.object << 32
        early.grant, early.children, early.has_requested = plan.grant, 1, False
        self.pass_at(self.call_c(lib.dsm_early_advance, plans, self.world.now))
        if self.random.random() < 0.5:
            logged = native.record_count
            is_taken = self.call_c(lib.dsm_fast_touched, native, *page, 0, self.world.now)
            self.losses.tally["upgrades served after a read"] += is_taken and native.record_count == logged

    def _check_deferrals(self) -> None:
        native = self.native
        waiting = native.inbox[0 : native.inbox_count]
        rounds = [it.value for it in waiting if it.value]
        self.losses.tally["early requests waiting"] += rounds.count(native.next_round)
        self.losses.tally["standing requests waiting"] += rounds.count(1)
        self.losses.tally["requests waiting for relayed runs"] += sum(
            it.region == run.region and 0 <= it.page - run.page < run.count
            for run in native.relayed[0 : native.relayed_count]
            for it in waiting
        )
        longest_ns = _LONGEST_RELAY_NS if native.deadline == native.relay_until else PLAN_DEFERRAL_NS
        if native.deadline > self.world.now + longest_ns:
            raise Violation(f"node {self.number}: a request is deferred until {native.deadline}")

    def _resume(self, _: Message, waiter: int) -> None:
        if waiter not in self._withheld:
            raise Violation(f"node {self.number}: C resumes waiter {waiter}, which it has not withheld")
        del self._withheld[waiter]

    def finish_pass(self) -> None:
        """Advance the plans, and check that C will resume each thread in time."""
        super().finish_pass()
        now = self.world.now
        deadline = self.call_c(lib.dsm_plans_advance, self.plans, now)
        self.pass_at(deadline)
        pages_planned = self.native.pages_planned  # the plan learns of later pages in the next pass
        self.pass_at(self.call_c(lib.dsm_early_advance, self.plans, now))
        self._read_before_upgrade()
        self.call_c(lib.dsm_migration_advance, self.plans, now)
        self._advance_announcements(now)
        self.pass_at(self.native.deadline)
        self._check_deferrals()
        if self.dead or self.plans.report:  # Python is about to read the report
            return
        arrived, self._pages_planned = pages_planned - self._pages_planned, pages_planned
        self.losses.tally["pages planned"] += arrived
        self.losses.tally["threads waiting for urgent runs"] += len(self._withheld)
        for waiter, since in self._withheld.items():
            since = self._withheld[waiter] = now if arrived or since is None else since
            if not now < deadline <= since + PLAN_TIMEOUT_NS:
                raise Violation(
                    f"node {self.number}: waiter {waiter} is withheld from {since} until {deadline}"
                )

    def take_back(self) -> None:
        """Let the engine adopt C's work, and check that no thread is still withheld."""
        super().take_back()
        if (waiters := [*self._withheld, *self._announced]) and not self.dead:
            raise Violation(f"node {self.number}: the engine runs, but {waiters} are withheld")

    def check_c_rests(self) -> None:
        """Check that C has no unfinished work."""
        super().check_c_rests()
        if waiters := [*self._withheld, *self._announced]:
            raise Violation(f"node {self.number}: no event is left, but {waiters} are withheld")

    # -- findings ----------------------------------------------------------------------------------------

    def _perform(self, path: Any, effect: Any) -> bool:
        # The messages of these effects name only the pages.
        if effect.kind in (lib.DSM_DO_PROBE, lib.DSM_DO_END_PROBE, lib.DSM_DO_POPULATE):
            effect.message.region = effect.region.number
        return super()._perform(path, effect)

    def _watch(self, pages: Message, window: int) -> None:
        region = self.handover.regions[pages.region].native
        run = {"page": pages.page, "count": pages.count, "flags": pages.flags}
        lib.dsm_plans_watch(self.plans, region, ffi.new("struct dsm_fast_message *", run), window)

    def _check_pages(self, pages: Message, _: int) -> None:
        if not 0 < pages.count <= self.live(pages.region, "a hint").pages - pages.page:
            raise Violation(f"node {self.number}: C names pages {pages.page}+{pages.count}")

    def _report_uses(self, *_: Any) -> None:
        random, habits = self.random, self._habits
        if not habits or random.random() < 0.1:
            habits[:] = [*habits[-3:], self.draw_access()]
        for access in habits:
            if random.random() < 0.8:
                lib.dsm_plans_found(self.plans, lib.DSM_FOUND_USED, *access)

    def _report_unused(self, pages: Message, _: int) -> None:
        self._check_pages(pages, 0)
        if self.random.random() < 0.2:
            page = pages.page + self.random.randrange(pages.count)
            write = bool(pages.flags & Flag.WRITE)
            lib.dsm_plans_found(self.plans, lib.DSM_FOUND_UNUSED, pages.region, page, 1, write)


class GatedNode(PlanningNode):
    """A node that is always short of memory."""

    GATE_CHANCES = (1,)


PLANS_PARTS = replace(FAST_PARTS, node=PlanningNode)
#: For tests that bring their own programs.
FAST_VARIANTS = {"short": FAST_PARTS, "plans": PLANS_PARTS, "gated": replace(FAST_PARTS, node=GatedNode)}
