"""Relays: which node gets the pages first, and how long the other's requests wait."""

from collections import deque

import pytest

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.prefetch.planner import Planner, Run, RunKind
from dsm.protocol.coherence.steps import message_of

BARRIER, REGION, STEP_NS, RELAY_NS = 1, 1, 300_000, 1_000_000


class FixedPlanner(Planner):
    def __init__(self, runs):
        super().__init__()
        self.runs = lambda: runs


class Node:
    """The C side of a node with one thread, which maps its pages and drops its access immediately."""

    def __init__(self, pair, number, home):
        self.pair, self.number = pair, number
        info = RegionInfo(REGION, RegionOptions(8 * 4096, page_size=4096, home=home), ADDRESS_LOW, (0, 1))
        self.engine = engine = Engine(number)
        engine.add_region(info)
        self.states = engine.regions[REGION].table.state
        self.path, self.predictor = engine.steps.native, engine.predictor.native
        self.plans = self.predictor.plans
        self.path.hold_ns = self.path.unmapped_ns = 0
        self._callback = ffi.callback("bool(struct dsm_sequential *, struct dsm_effect *)", self._perform)
        self.path.perform = self._callback
        self.is_waiting = False

    def _perform(self, _, effect):
        if effect.kind == lib.DSM_DO_SEND:
            self.pair.wire.append((self.number, message_of(effect.message)))
        elif effect.kind == lib.DSM_DO_WAKE:
            self.is_waiting = False
        return True

    def plan(self, *runs, pages=1):
        """Install runs (page, write, period, phase, kind) of equal length."""
        plan = self.plans.plans + BARRIER
        plan.object = BARRIER
        runs = [Run(REGION, page, pages, *rest) for page, *rest in runs]
        self.engine.predictor.install(plan, FixedPlanner(runs), has_changed=False)

    def finish_pass(self):
        self.path.now = self.pair.now
        assert not self.engine.steps.advance()
        self.plans.report = ffi.NULL
        lib.dsm_predictor_advance(self.predictor, self.pair.now)
        assert not self.path.decisions.count

    def access(self, page, write):
        """Access a page, and return whether the thread can continue."""
        if self.states[page] in ([State.EXCLUSIVE] if write else READABLE):
            return True
        self.is_waiting = True
        self.engine.regions[REGION].waits.fault(page, write, 1, 0, 0)
        self.predictor.queued_count = 0  # no read-ahead
        self.pair.settle()
        return not self.is_waiting

    def arrive(self):
        lib.dsm_predictor_called(self.predictor, 0)
        lib.dsm_worker_called(self.path, 0)
        self.pair.settle()


class Pair:
    def __init__(self, home):
        self.now, self.wire = 1, deque()
        self.one, self.other = self.nodes = Node(self, 0, home), Node(self, 1, home)
        self.sent = []

    def settle(self, after_ns=0):
        """Let time pass, and deliver all messages."""
        self.now += after_ns
        while [node.finish_pass() for node in self.nodes] and self.wire:
            sender, message = self.wire.popleft()
            self.sent.append(message.kind)
            self.nodes[1 - sender].engine.steps.post(message)

    def proceed(self):
        """Complete a round at which both nodes have arrived, and compute for a while."""
        for node in self.nodes:
            lib.dsm_predictor_acquired(node.predictor, BARRIER)
        self.settle()
        self.settle(STEP_NS)

    def barrier(self):
        self.other.arrive()
        self.one.arrive()
        self.proceed()


@pytest.fixture(params=[0, 1], ids=["one's directory", "other's directory"])
def pair(request):
    return Pair(request.param)


#: The page of `start_relay` that decides which node goes first.
LEAD_PAGE = 4


def start_relay(pair, *owners):
    """Give the first pages to these nodes, and begin a step in which both nodes relay all eight."""
    for page, node in enumerate(owners):
        assert node.access(page, True)
    for node in pair.nodes:
        node.predictor.patience_ns = 64 * RELAY_NS  # for 4 MiB; a short run counts as 64 KiB
        node.plan((0, True, 1, 0, RunKind.RELAYED), pages=8)
    pair.barrier()


def has_run(node):
    return set(node.states) == {State.EXCLUSIVE}


def test_a_relayed_run_moves_once_in_each_step(pair):
    start_relay(pair, *[pair.other] * 8)
    for first, second in [(pair.other, pair.one), (pair.one, pair.other)] * 3:
        pair.sent.clear()
        assert has_run(first) and not second.access(3, True)
        first.arrive()
        assert has_run(second) and not second.is_waiting
        second.arrive()
        pair.proceed()
        assert pair.sent.count(Kind.DATA) == 4  # the lead page, the faulting one, and the rest


@pytest.mark.parametrize("number", [0, 1])
def test_the_node_with_the_lead_page_goes_first(pair, number):
    first, second = pair.nodes[number], pair.nodes[1 - number]
    start_relay(pair, *[first if page == LEAD_PAGE else second for page in range(8)])
    assert has_run(first)


def test_a_relayed_run_that_both_nodes_have_read_goes_to_one_and_moves_once(pair):
    for page in range(8):
        assert pair.nodes[page % 2].access(page, True) and pair.nodes[1 - page % 2].access(page, False)
    pair.sent.clear()
    start_relay(pair)
    second, first = sorted(pair.nodes, key=has_run)
    assert has_run(first) and Kind.DATA not in pair.sent
    first.arrive()
    assert has_run(second)


def test_a_node_that_lost_a_relayed_run_at_its_deadline_gets_it_back_whole(pair):
    start_relay(pair, *[pair.other] * 8)
    pair.settle(RELAY_NS)
    assert has_run(pair.one)
    for first, second in [(pair.other, pair.one), (pair.one, pair.other)] * 2:
        first.access(0, True)
        assert second.states[LEAD_PAGE] == State.EXCLUSIVE or has_run(first)
        pair.settle(RELAY_NS)
        assert has_run(first) and not first.is_waiting


def test_a_node_that_gets_a_relayed_run_late_keeps_it_for_the_whole_time(pair):
    start_relay(pair, *[pair.other] * 8)
    pair.settle(RELAY_NS)
    assert not pair.other.access(0, True)
    pair.settle(RELAY_NS - 1)
    assert has_run(pair.one)


def test_a_node_stops_fetching_a_relayed_run_that_it_keeps_losing_in_one_step(pair):
    start_relay(pair, *[pair.other] * 8)
    for node in pair.nodes * 40:
        pair.sent.clear()
        node.access(0, True)
        pair.settle(RELAY_NS)
    assert pair.sent.count(Kind.DATA) == 1


def test_nodes_that_each_have_one_relayed_run_do_not_wait_for_each_other(pair):
    for page in range(8):
        assert pair.nodes[page > 4].access(page, True)
    for node in pair.nodes:
        node.predictor.patience_ns = 32 * RELAY_NS
        node.plan(*[(page, True, 1, 0, RunKind.RELAYED) for page in (0, 4)], pages=4)
    pair.barrier()
    assert has_run(pair.one)


def start_sparse_relay(pair):
    """Give the other node eight pages, and begin a step in which both nodes relay the first and the last."""
    for page in range(8):
        assert pair.other.access(page, True)
    for node in pair.nodes:
        node.predictor.patience_ns = 32 * RELAY_NS
        node.plan(*[(page, True, 1, 0, RunKind.RELAYED) for page in (0, 7)])
    pair.barrier()


def test_relayed_runs_move_together_and_leave_their_gaps(pair):
    start_sparse_relay(pair)
    for first, second in [(pair.other, pair.one), (pair.one, pair.other)] * 3:
        assert all(first.states[page] == State.EXCLUSIVE for page in (0, LEAD_PAGE, 7))
        first.arrive()
        assert all(second.states[page] == State.EXCLUSIVE for page in (0, LEAD_PAGE, 7))
        second.arrive()
        pair.proceed()
    assert all(pair.other.states[page] == State.EXCLUSIVE for page in (1, 2, 3, 5, 6))


def test_a_relayed_run_moves_at_its_deadline(pair):
    start_relay(pair, *[pair.other] * 8)
    assert not pair.one.access(3, True)
    pair.settle(RELAY_NS - STEP_NS)
    assert has_run(pair.one)
