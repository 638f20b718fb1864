"""The steps of a prefetch plan in C: when it probes its pages, and when Python revises it."""

import pytest

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Flag, Kind, Message
from dsm.protocol.coherence.prefetch.access_sets import Access, AccessSet
from dsm.protocol.coherence.prefetch.planner import Planner
from dsm.protocol.coherence.steps import message_of

OBJECT, PAGES = 1, 8


class Reader:
    """Node 0, whose plan reads the pages of node 1 in every step."""

    def __init__(self):
        options = RegionOptions(nbytes=PAGES * 4096, page_size=4096, home=1)
        info = RegionInfo(1, options, ADDRESS_LOW, (0, 1))
        self.engine = engine = Engine(0)
        engine.add_region(info)
        self.predictor = engine.predictor.native
        self.plans = self.predictor.plans
        #: The kinds of C's effects since the latest step, and its latest message.
        self.effects, self.sent = [], None
        self._callback = ffi.callback("bool(struct dsm_sequential *, struct dsm_effect *)", self._perform)
        engine.steps.native.perform = self._callback
        planner = Planner()
        planner.planned[1, 0] = AccessSet.of([Access(1, 0, PAGES, False)])
        self.plans.plans[OBJECT].object = OBJECT
        engine.predictor.install(self.plans.plans + OBJECT, planner, has_changed=False)

    def _perform(self, _, effect):
        self.effects.append(effect.kind)
        if effect.kind == lib.DSM_DO_SEND:
            self.sent = message_of(effect.message)
        return True

    def step(self, number=OBJECT):
        self.effects.clear()
        lib.dsm_predictor_acquired(self.predictor, number)
        lib.dsm_predictor_advance(self.predictor, 0)

    def find(self, kind, pages):
        lib.dsm_predictor_found(self.predictor, (kind, 1, 0, pages, False))

    def _receive(self, kind, node, flags):
        self.engine.steps.post(Message(kind, 1, 0, PAGES, self.sent.request, node, flags))
        assert not self.engine.steps.advance()

    def get_pages(self):
        self._receive(Kind.DATA, 0, Flag.SPECULATIVE)

    def lose_pages(self):
        self._receive(Kind.INVALIDATE, 1, 0)


def test_a_probe_stays_due_while_its_pages_are_present():
    node = Reader()
    node.step()
    node.get_pages()
    for _ in range(100):
        node.step()
        assert lib.DSM_DO_PROBE not in node.effects
    node.lose_pages()
    node.step()
    assert lib.DSM_DO_PROBE in node.effects


def test_a_short_run_is_probed_once_in_64_of_its_own_steps():
    node, probed = Reader(), []
    node.plans.plans[OBJECT].runs[0].period = 2
    for step in range(2, 300, 2):
        node.step()
        node.step()
        probed += [step] * (lib.DSM_DO_PROBE in node.effects)
        node.get_pages()
        node.lose_pages()
    assert probed == [2, 128, 256]


def lack(node, pages, steps):
    """Let each step of a new object lack some pages, and return the steps that Python has seen."""
    reported = []
    for step in range(steps + 1):
        node.step(OBJECT + 1)
        if node.plans.report:
            reported.append(step)
            node.engine.read_logs()
            lib.dsm_predictor_advance(node.predictor, 0)
        notes = node.engine.regions[1].native.read_ahead.notes
        lib.dsm_set_bits(notes, pages, lib.DSM_NOTE_PLANNED, False)
        node.find(lib.DSM_FOUND_USED, pages)
    return reported


def test_pages_that_two_steps_have_lacked_are_requested_in_the_third():
    node = Reader()
    assert lack(node, 2, steps=2) == [1, 2]
    assert (node.sent.page, node.sent.count) == (0, 2)


def test_faults_on_planned_pages_that_keep_being_lost_are_not_reported():
    assert lack(Reader(), 1, steps=20) == [1, 2, 3]


@pytest.mark.parametrize(("pages", "is_reported"), [(4, False), (5, True)])
def test_a_plan_of_256_runs_tolerates_four_wrong_pages(pages, is_reported):
    node = Reader()
    run = {"region": 1, "page": PAGES - 1, "count": 1, "period": 1, "kind": lib.DSM_RUN_PLANNED}
    runs = ffi.new("struct dsm_planned_run[]", [run] * 256)
    plan = node.plans.plans[OBJECT]
    plan.runs, plan.run_count = runs, len(runs)
    node.step()
    node.find(lib.DSM_FOUND_UNUSED, pages)
    node.step()
    assert bool(node.plans.report) == is_reported
