"""The steps of a prefetch plan in C: when threads wait for its pages, and when it probes them."""

import pytest

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.pages.handover import Handover, message_of
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Flag, Kind, Message
from dsm.protocol.coherence.prefetch.planner import Access, AccessSet, Planner

OBJECT, WAITER, PAGES = 1, 7, 8


class Reader:
    """Node 0, whose plan reads the pages of node 1 at every grant."""

    def __init__(self):
        options = RegionOptions(nbytes=PAGES * 4096, page_size=4096, home=1)
        info = RegionInfo(1, options, ADDRESS_LOW, (0, 1))
        engine = Engine(0)
        engine.add_region(info)
        self.handover = Handover(engine)
        self.handover.add_region(info)
        self.plans = self.handover.plans.native
        #: The kinds of C's effects since the latest grant, and its latest message.
        self.effects, self.sent = [], None
        self._callback = ffi.callback("bool(struct dsm_fast *, struct dsm_fast_effect *)", self._perform)
        self.handover.native.perform = self._callback
        self.handover.hand_over(0)
        planner = Planner()
        planner.plan[1, 0] = AccessSet.of([Access(1, 0, PAGES, False)])
        self.plans.plans[OBJECT].object = OBJECT
        self.handover.plans.install(self.plans.plans + OBJECT, planner, has_changed=False)

    def _perform(self, _, effect):
        self.effects.append(effect.kind)
        if effect.kind == lib.DSM_DO_SEND:
            self.sent = message_of(effect.message)
        return True

    def grant(self):
        self.effects.clear()
        lib.dsm_plans_grant(self.plans, OBJECT, WAITER)
        lib.dsm_plans_advance(self.plans, 0)

    def _receive(self, kind, node, flags):
        message = Message(kind, 1, 0, PAGES, self.sent.request, node, flags)
        fields = {name: getattr(message, name) for name in message.__struct_fields__}
        assert lib.dsm_fast_receive(self.handover.native, 1, [fields], 0)
        lib.dsm_plans_advance(self.plans, 0)

    def get_pages(self):
        self._receive(Kind.DATA, 0, Flag.SPECULATIVE)

    def lose_pages(self):
        self._receive(Kind.INVALIDATE, 1, 0)


def test_threads_wait_for_a_run_only_after_one_has_faulted_on_it():
    node = Reader()
    node.grant()
    assert lib.DSM_DO_RESUME in node.effects
    lib.dsm_plans_faulted(node.plans, 1, 3, False)
    node.get_pages()
    node.lose_pages()
    node.grant()
    assert lib.DSM_DO_RESUME not in node.effects
    node.get_pages()
    assert lib.DSM_DO_RESUME in node.effects


def test_a_probe_stays_due_while_its_pages_are_present():
    node = Reader()
    node.grant()
    node.get_pages()
    for _ in range(100):
        node.grant()
        assert lib.DSM_DO_PROBE not in node.effects
    node.lose_pages()
    node.grant()
    assert lib.DSM_DO_PROBE in node.effects


def test_planned_pages_count_when_the_engine_receives_them():
    node = Reader()
    node.grant()
    node.handover.take_back(0)
    engine = node.handover.engine
    engine.received(Message(Kind.DATA, 1, 0, PAGES, node.sent.request, 0, node.sent.flags), 0)
    assert engine.pages_planned == PAGES


def _read_ahead(faults, unused):
    """Return the pages that read-ahead requests after these faults."""
    node, requested = Reader(), []
    node.handover.unused = lambda _, page, count: bytes(it in unused for it in range(page, page + count))
    for page in faults:
        node.handover._saw_fault(node.handover.engine.regions[1], page, 0, False, 0, False)
    node.handover.hand_over(0)
    native = node.handover.native
    for request in native.requests[0 : native.request_count]:
        requested += range(request.asked.page, request.asked.page + request.asked.count)
    return requested


def test_read_ahead_skips_pages_that_went_unused():
    assert _read_ahead([0, 1], unused={3, 4}) == [2, 5]


def test_a_fault_on_a_page_that_went_unused_gets_its_whole_window():
    assert _read_ahead([0, 1], unused={1, 3, 4}) == [2, 3, 4, 5]


def test_a_scan_starts_again_when_it_needs_the_pages_that_it_has_skipped():
    assert {4, 5} <= set(_read_ahead([0, 1, 2, 3], unused={2, 3, 4, 5}))


@pytest.mark.parametrize(
    ("reads_at", "expected"), [(1, [(2, 4)]), (0, [])], ids=["same step", "earlier step"]
)
def test_writes_follow_the_reads_of_their_step_into_unused_pages(reads_at, expected):
    handover = Reader().handover
    handover.unused = lambda _, page, count: bytes(each > 1 for each in range(page, page + count))
    handover.native.trails[0].calls = 1
    for write, calls in ((False, reads_at), (True, 1)):
        for page in (0, 1):
            handover._saw_fault(handover.engine.regions[1], page, 0, write, calls, False)
    assert [run[:2] for _, runs, write, _ in handover._proposals if write for run in runs] == expected


@pytest.mark.parametrize("is_barrier", [False, True])
def test_a_shared_read_is_requested_at_the_grant_except_at_a_barrier(is_barrier):
    node = Reader()
    node.plans.plans[OBJECT].runs[0].kind = lib.DSM_RUN_SHARED
    if is_barrier:
        lib.dsm_early_arrive(node.plans, OBJECT, 0, 0, 0)
    node.grant()
    assert (node.sent is None) == is_barrier


def test_a_fault_on_the_last_page_of_a_group_does_not_fetch_the_group():
    node = Reader()
    node.plans.findings[0] = lib.DSM_FOUND_USED, 1, 0, PAGES, True
    node.plans.finding_count, node.plans.report = 1, node.plans.plans + OBJECT
    table = node.handover.plans
    table.read_report()
    assert table.take_group(1, PAGES - 1, True) is None
    assert table.take_group(1, 1, True) == Access(1, 0, PAGES, True)


def test_a_short_run_is_probed_once_in_64_of_its_own_steps():
    node, probed = Reader(), []
    node.plans.plans[OBJECT].runs[0].period = 2
    for grant in range(2, 300, 2):
        node.grant()
        node.grant()
        probed += [grant] * (lib.DSM_DO_PROBE in node.effects)
        node.get_pages()
        node.lose_pages()
    assert probed == [2, 128, 256]


def lack(node, pages, steps, objects=(OBJECT + 1,)):
    """Let each step lack some pages, and return the steps after which Python has read a report."""
    reported = []
    for step in range(steps + 1):
        lib.dsm_plans_grant(node.plans, objects[step % len(objects)], WAITER)
        lib.dsm_plans_advance(node.plans, 0)
        if node.plans.report:
            reported.append(step)
            node.handover.plans.read_report()
            lib.dsm_plans_advance(node.plans, 0)
        if step < steps:
            lib.dsm_fast_note(node.handover.regions[1].native, 0, pages, lib.DSM_NOTE_PLANNED, False)
            lib.dsm_plans_found(node.plans, lib.DSM_FOUND_USED, 1, 0, pages, False)
    return reported


def test_steps_that_lack_a_few_pages_are_reported_together():
    node = Reader()
    assert lack(node, 2, steps=4) == [4]
    plan = node.plans.plans[OBJECT + 1]
    (run,) = plan.runs[0 : plan.run_count]
    # The last two steps have not lost the planned pages, so these are not shared.
    assert (run.count, run.period, run.kind) == (2, 1, lib.DSM_RUN_PLANNED)


def test_pages_that_are_lost_in_all_postponed_steps_are_only_shared():
    node = Reader()
    assert lack(node, 2, steps=8) == [4, 8]
    plan = node.plans.plans[OBJECT + 1]
    assert [run.kind for run in plan.runs[0 : plan.run_count]] == [lib.DSM_RUN_SHARED]


def test_a_step_that_lacks_many_pages_is_reported_at_once():
    assert lack(Reader(), PAGES, steps=2) == [1, 2]


@pytest.mark.parametrize("kind", [lib.DSM_RUN_PLANNED, lib.DSM_RUN_RELAYED], ids=["planned", "relayed"])
@pytest.mark.parametrize(("pages", "is_reported"), [(4, False), (5, True)])
def test_a_plan_of_256_runs_tolerates_four_wrong_pages(kind, pages, is_reported):
    node = Reader()
    run = {"region": 1, "page": PAGES - 1, "count": 1, "period": 1, "kind": kind}
    runs = ffi.new("struct dsm_planned_run[]", [run] * 256)
    plan = node.plans.plans[OBJECT]
    plan.runs, plan.run_count = runs, len(runs)
    node.grant()
    lib.dsm_plans_found(node.plans, lib.DSM_FOUND_UNUSED, 1, 0, pages, False)
    node.grant()
    assert bool(node.plans.report) == is_reported


def test_the_grant_of_another_object_causes_a_report():
    assert lack(Reader(), 2, steps=2, objects=(OBJECT + 1, OBJECT + 2)) == [1, 2]


def test_postponed_findings_do_not_plan_a_destroyed_region():
    node = Reader()
    lack(node, 2, steps=3)
    node.handover.plans.forget(1)
    lack(node, 2, steps=1)
    assert not node.plans.plans[OBJECT + 1].run_count
