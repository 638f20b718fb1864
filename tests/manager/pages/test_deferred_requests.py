"""Early and standing requests, and those for relayed runs: when C makes them, and how long they wait."""

from collections import deque

import pytest

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW, PLAN_DEFERRAL_NS, PLAN_TIMEOUT_NS
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.pages.handover import Handover, message_of
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.prefetch.planner import Planner, Run, RunKind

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
        engine = Engine(number)
        engine.add_region(info)
        self.states = engine.regions[REGION].table.state
        self.handover = Handover(engine)
        self.notes = self.handover.add_region(info).native.notes
        self.path, self.plans = self.handover.native, self.handover.plans.native
        self.path.hold_ns = self.path.unmapped_ns = 0
        self._callback = ffi.callback("bool(struct dsm_fast *, struct dsm_fast_effect *)", self._perform)
        self.path.perform = self._callback
        self.handover.hand_over(0)
        self.is_waiting = False
        #: How often the thread had to wait for a request that was not deferred.
        self.demands = 0
        self._uses = []
        #: The page whose next use the thread must report.
        self._mark = None

    def _perform(self, _, effect):
        if effect.kind == lib.DSM_DO_SEND:
            self.pair.wire.append((self.number, message_of(effect.message)))
        elif effect.kind == lib.DSM_DO_WAKE:
            self.is_waiting = False
        elif effect.kind == lib.DSM_DO_RAISE:
            self._mark = effect.argument
        elif effect.kind == lib.DSM_DO_TAKE_USES:
            while self._uses:
                lib.dsm_migration_wrote(self.plans, REGION, self._uses.pop(0))
        return True

    def plan(self, *runs, pages=1):
        """Install runs (page, write, period, phase, kind) of equal length."""
        plan = self.plans.plans + BARRIER
        plan.object = BARRIER
        runs = [Run(REGION, page, pages, *rest) for page, *rest in runs]
        self.handover.plans.install(plan, FixedPlanner(runs), has_changed=False)

    def finish_pass(self):
        now = self.pair.now
        lib.dsm_fast_tick(self.path, now)
        self.plans.report, self.plans.postponed_count = ffi.NULL, 0
        for advance in lib.dsm_plans_advance, lib.dsm_early_advance, lib.dsm_migration_advance:
            advance(self.plans, now)
        self.path.record_count = 0
        assert not self.path.is_stuck

    def access(self, page, write):
        """Access a page, and return whether the thread can continue."""
        self._uses += [page] * write
        if self.states[page] in ([State.EXCLUSIVE] if write else READABLE):
            if page == self._mark:
                self._mark = None
                assert lib.dsm_fast_touched(self.path, REGION, page, 0, self.pair.now)
            return True
        self.demands += self.states[page] in (State.INVALID, State.SHARED)
        self.fault(page, write)
        self.pair.settle()
        return not self.is_waiting

    def fault(self, page, write):
        self.is_waiting = True
        if write:
            lib.dsm_early_will_write(self.plans, REGION, page)
        assert lib.dsm_fast_fault(self.path, REGION, page, write, 1, 0, 0, self.pair.now)
        lib.dsm_plans_faulted(self.plans, REGION, page, write)
        lib.dsm_early_faulted(self.plans, REGION, page)

    def call(self, is_atomic=True):
        lib.dsm_fast_called(self.path, 0, self.pair.now)
        lib.dsm_migration_called(self.plans, is_atomic, self.pair.now)
        if is_atomic:
            self.pair.settle()

    def arrive(self):
        self.call(is_atomic=False)
        lib.dsm_early_arrive(self.plans, BARRIER, self.pair.round, self is self.pair.root, self.pair.now)
        self.pair.settle()


class Pair:
    def __init__(self, home):
        self.now, self.round, self.wire = 1, 0, deque()
        self.root, self.child = self.nodes = Node(self, 0, home), Node(self, 1, home)
        self.sent = []

    def settle(self, after_ns=0):
        """Let time pass, and deliver all messages."""
        self.now += after_ns
        while [node.finish_pass() for node in self.nodes] and self.wire:
            sender, message = self.wire.popleft()
            self.sent.append(message.kind)
            fields = {name: getattr(message, name) for name in message.__struct_fields__}
            assert lib.dsm_fast_receive(self.nodes[1 - sender].path, sender, [fields], self.now)

    def proceed(self):
        """Complete a round at which both nodes have arrived, and compute for a while."""
        self.round += 1
        for node in self.nodes:
            lib.dsm_plans_grant(node.plans, BARRIER, 1)
        self.settle()
        self.settle(STEP_NS)

    def barrier(self):
        self.child.arrive()
        self.root.arrive()
        self.proceed()


@pytest.fixture(params=[0, 1], ids=["root's directory", "child's directory"])
def pair(request):
    return Pair(request.param)


# -- early requests ------------------------------------------------------------------------------------------


def exchange(pair, writer, reader, steps=30):
    """Write page 0 in odd steps and read it on the other node in even ones.  End in an odd step."""
    writer.plan((0, True, 2, 1, RunKind.PLANNED))
    reader.plan((0, False, 2, 0, RunKind.PLANNED))
    for step in range(1, steps):
        pair.barrier()
        assert writer.access(0, True) if step % 2 else reader.access(0, False)


def test_the_childs_request_waits_until_the_root_arrives(pair):
    exchange(pair, pair.root, pair.child)
    pair.child.arrive()
    assert (pair.root.states[0], pair.child.states[0]) == (State.EXCLUSIVE, State.AHEAD)
    pair.root.arrive()
    assert pair.child.states[0] == State.SHARED


def test_the_roots_request_is_waiting_when_the_child_arrives(pair):
    exchange(pair, pair.child, pair.root)
    assert (pair.root.states[0], pair.child.states[0]) == (State.AHEAD, State.EXCLUSIVE)
    pair.sent.clear()
    pair.child.arrive()
    assert pair.root.states[0] == State.SHARED and pair.sent[0] == Kind.DATA


def test_a_deferral_ends_if_the_holder_never_arrives(pair):
    exchange(pair, pair.child, pair.root)
    assert not pair.root.access(0, False)
    assert pair.now < pair.child.path.deadline <= pair.now + PLAN_DEFERRAL_NS
    pair.settle(pair.child.path.deadline - pair.now)
    assert not pair.root.is_waiting


def test_deferrals_grow_until_the_holder_misses_a_deadline(pair):
    exchange(pair, pair.child, pair.root, steps=200)
    longest = pair.child.path.defer_until - pair.now
    pair.settle(longest)
    pair.barrier()
    assert pair.child.path.defer_until - pair.now < longest / 2 < PLAN_DEFERRAL_NS / 2


def test_a_deferral_ends_if_the_holder_needs_the_page(pair):
    exchange(pair, pair.root, pair.child, steps=31)
    assert pair.root.states[0] == State.UPGRADING
    assert pair.child.access(0, True)


def test_slow_rounds_get_no_early_requests(pair):
    exchange(pair, pair.root, pair.child)
    pair.settle(PLAN_DEFERRAL_NS)
    pair.child.arrive()
    assert pair.child.states[0] == State.INVALID


def test_early_requests_resume_soon_after_one_slow_round(pair):
    exchange(pair, pair.root, pair.child)
    pair.settle(PLAN_DEFERRAL_NS)
    pair.barrier()
    assert pair.child.access(0, False)
    pair.barrier()
    assert pair.root.access(0, True)
    pair.child.arrive()
    assert (pair.root.states[0], pair.child.states[0]) == (State.EXCLUSIVE, State.AHEAD)


@pytest.mark.parametrize("write", [False, True])
def test_a_run_is_migratory_if_its_latest_request_was_for_writing(pair, write):
    pair.root.plan((0, True, 2, 1, RunKind.PLANNED), pages=4)
    for writes in (True, write):
        pair.child.plan((0, writes, 2, 0, RunKind.PLANNED), pages=4)
        pair.barrier()
        pair.barrier()
    assert bool(pair.root.notes[0] & lib.DSM_NOTE_MIGRATORY) == write


def write_in_turn(pair, steps, work_ns):
    """Both nodes write page 0.  Return in how many steps the root waited for the child's arrival."""
    for node in pair.nodes:
        node.plan((0, True, 1, 0, RunKind.SHARED))
    waits = 0
    for _ in range(steps):
        waits += not pair.root.access(0, True)
        assert pair.child.access(0, True)
        pair.child.arrive()
        assert not pair.root.is_waiting
        pair.settle(work_ns)
        pair.root.arrive()
        pair.proceed()
    return waits


def test_two_nodes_take_turns_on_a_shared_page(pair):
    assert write_in_turn(pair, 100, work_ns=10_000) > 85
    assert pair.root.demands + pair.child.demands < 25


def test_the_root_stops_waiting_for_its_turn_if_it_has_work_left(pair):
    assert 0 < write_in_turn(pair, 100, work_ns=STEP_NS) <= 9


def test_a_long_success_excuses_a_few_failures_but_not_many(pair):
    write_in_turn(pair, 50, work_ns=10_000)
    write_in_turn(pair, 7, work_ns=STEP_NS)
    assert write_in_turn(pair, 20, work_ns=10_000) == 20
    assert write_in_turn(pair, 100, work_ns=STEP_NS) <= 15


def share_border(pair):
    """Begin a step in which both nodes have a copy of a shared page, and neither has requested it."""
    for _ in range(20):
        pair.barrier()
    assert pair.child.access(0, True) and pair.root.access(0, False)
    for node in pair.nodes:
        node.plan((0, True, 1, 0, RunKind.SHARED))


def test_the_root_takes_the_last_turn_if_its_upgrade_loses_to_the_childs():
    pair = Pair(home=1)
    share_border(pair)
    pair.root.fault(0, True)
    assert pair.child.access(0, True)
    assert pair.child.states[0] == State.EXCLUSIVE and pair.root.is_waiting
    pair.child.arrive()
    assert not pair.root.is_waiting


def test_the_roots_upgrade_does_not_wait_for_a_child_that_only_reads(pair):
    share_border(pair)
    assert pair.root.access(0, True)
    pair.settle(STEP_NS)
    pair.root.arrive()
    assert not pair.root.plans.plans[BARRIER].runs[0].has_failed


def test_occasional_failures_do_not_end_the_last_turns_after_the_childs_faults(pair):
    for node in pair.nodes:
        node.plan((0, True, 1, 0, RunKind.SHARED))
        node.plans.plans[BARRIER].runs[0].failures = 3  # no more requests at the start of a step
    for step in range(100):
        assert pair.child.access(0, True)
        has_waited = not pair.root.access(0, True)
        pair.child.arrive()
        pair.settle(10_000 if step % 10 else STEP_NS)
        pair.root.arrive()
        pair.proceed()
    assert has_waited


def update_in_place(pair, steps, root_reads=1, is_child_first=True):
    """Both nodes read page 0 in odd steps, and read and then write it in even ones.

    Return in how many steps the child could write immediately, and the root had to wait for a read.
    """
    ready = stalls = 0
    for _ in range(steps):
        assert pair.child.access(0, False) and pair.root.access(0, False)
        for node in pair.nodes[:: -1 if is_child_first else 1]:
            node.arrive()
        pair.proceed()
        assert pair.child.access(0, False)
        for _ in range(root_reads):
            if not pair.root.is_waiting:
                stalls += not pair.root.access(0, False)
            pair.settle(STEP_NS // 4)
        ready += pair.child.states[0] == State.EXCLUSIVE
        pair.child.access(0, True)
        pair.settle(STEP_NS // 2)
        is_reading = pair.root.is_waiting
        if not is_reading:
            pair.root.access(0, True)
        assert not pair.child.is_waiting
        pair.child.arrive()
        pair.settle(STEP_NS * is_reading)
        assert pair.root.access(0, True)
        pair.root.arrive()
        pair.proceed()
    return ready, stalls


def start_updates(pair):
    for node in pair.nodes:
        node.plan((0, True, 2, 0, RunKind.SHARED))
    pair.barrier()


@pytest.mark.parametrize("is_child_first", [False, True])
def test_the_childs_upgrade_follows_the_roots_read(pair, is_child_first):
    start_updates(pair)
    update_in_place(pair, 20, is_child_first=is_child_first)
    assert update_in_place(pair, 20, is_child_first=is_child_first) == (20, 0)


def test_an_upgrade_that_follows_the_roots_read_is_not_retried_at_the_barrier(pair):
    start_updates(pair)
    update_in_place(pair, 20)
    assert update_in_place(pair, 300) == (300, 0)
    assert pair.round > 512


@pytest.mark.parametrize("root_reads", [0, 2])
def test_the_root_keeps_its_last_turn_if_it_does_not_read_exactly_once(pair, root_reads):
    start_updates(pair)
    update_in_place(pair, 20)
    update_in_place(pair, 40, root_reads)
    demands = pair.root.demands
    assert update_in_place(pair, 20, root_reads) == (0, 0)
    assert pair.root.demands == demands


# -- standing requests ---------------------------------------------------------------------------------------


def run_tasks(pair, tasks, rows_per_page=10):
    """The nodes alternate between tasks that write one row each."""
    for task in range(tasks):
        node = pair.nodes[task % 2]
        assert node.access(task // rows_per_page, True)
        node.call()
        pair.settle(STEP_NS // 2)


def test_a_page_of_results_travels_with_the_atomic_calls(pair):
    run_tasks(pair, 70)
    assert pair.root.demands + pair.child.demands < 15


def test_a_row_that_is_written_backwards_across_two_pages_causes_no_demand(pair):
    run_tasks(pair, 30)
    demands = pair.root.demands + pair.child.demands
    assert pair.root.access(3, True) and pair.root.access(2, True)
    for node, other in [(pair.root, pair.child), (pair.child, pair.root)] * 3:
        node.call()
        assert other.access(3, True)
    assert pair.root.demands + pair.child.demands == demands


def test_idle_nodes_do_not_pass_a_page_around(pair):
    run_tasks(pair, 25)
    for _ in range(3):
        pair.sent.clear()
        pair.settle(PLAN_TIMEOUT_NS)
    assert not pair.sent and not pair.root.path.request_count + pair.child.path.request_count


def test_one_long_wait_does_not_end_standing_requests(pair):
    run_tasks(pair, 21, rows_per_page=100)
    assert not pair.root.access(0, True)
    pair.settle(2 * PLAN_TIMEOUT_NS)
    pair.root.call()
    assert not pair.root.plans.migration.paused_calls


def test_a_node_stops_waiting_for_a_much_slower_one(pair):
    run_tasks(pair, 21, rows_per_page=100)
    waits = 0
    for _ in range(100):
        assert pair.child.access(0, True)
        waits += not pair.root.access(0, True)
        pair.settle(3 * STEP_NS)
        pair.child.call()
        pair.root.call()
    assert 0 < waits < 10


# -- relayed runs --------------------------------------------------------------------------------------------


#: The page of `start_relay` that decides which node goes first.
LEAD_PAGE = 4


def start_relay(pair, *owners):
    """Give the first pages to these nodes, and begin a step in which both nodes relay all eight."""
    for page, node in enumerate(owners):
        assert node.access(page, True)
    for node in pair.nodes:
        node.plans.deferral_ns = 128 * RELAY_NS  # for 4 MiB
        node.plan((0, True, 1, 0, RunKind.RELAYED), pages=8)
    pair.barrier()


def has_run(node):
    return set(node.states) == {State.EXCLUSIVE}


def test_a_relayed_run_moves_once_in_each_step(pair):
    start_relay(pair, *[pair.child] * 8)
    for first, second in [(pair.child, pair.root), (pair.root, pair.child)] * 3:
        pair.sent.clear()
        assert has_run(first) and not second.access(3, True)
        first.arrive()
        assert has_run(second) and not second.is_waiting
        second.arrive()
        pair.proceed()
        assert pair.sent.count(Kind.DATA) == 1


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
    start_relay(pair, *[pair.child] * 8)
    pair.settle(RELAY_NS)
    assert has_run(pair.root)
    for first, second in [(pair.child, pair.root), (pair.root, pair.child)] * 2:
        first.access(0, True)
        assert second.states[LEAD_PAGE] == State.EXCLUSIVE or has_run(first)
        pair.settle(RELAY_NS)
        assert has_run(first) and not first.is_waiting


def test_a_node_that_gets_a_relayed_run_late_keeps_it_for_the_whole_time(pair):
    start_relay(pair, *[pair.child] * 8)
    pair.settle(RELAY_NS)
    assert not pair.child.access(0, True)
    pair.settle(RELAY_NS - 1)
    assert has_run(pair.root)


def test_a_node_stops_fetching_a_relayed_run_that_it_keeps_losing_in_one_step(pair):
    start_relay(pair, *[pair.child] * 8)
    for node in pair.nodes * 20:
        pair.settle(RELAY_NS)
        node.access(0, True)
    pair.settle(RELAY_NS)
    assert not any(map(has_run, pair.nodes))


def test_nodes_that_each_have_one_relayed_run_do_not_wait_for_each_other(pair):
    for page in range(8):
        assert pair.nodes[page > 4].access(page, True)
    for node in pair.nodes:
        node.plans.deferral_ns = 128 * RELAY_NS
        node.plan(*[(page, True, 1, 0, RunKind.RELAYED) for page in (0, 4)], pages=4)
    pair.barrier()
    assert has_run(pair.root)


def start_sparse_relay(pair):
    """Give the child eight pages, and begin a step in which both nodes relay the first and the last."""
    for page in range(8):
        assert pair.child.access(page, True)
    for node in pair.nodes:
        node.plans.deferral_ns = 128 * RELAY_NS
        node.plan(*[(page, True, 1, 0, RunKind.RELAYED) for page in (0, 7)])
    pair.barrier()


def test_the_pages_of_a_sparse_relay_move_singly_once_each_node_has_kept_them(pair):
    start_sparse_relay(pair)
    pair.settle(RELAY_NS)
    assert not pair.child.access(0, True)
    pair.settle(RELAY_NS)
    assert pair.child.states[0] == pair.root.states[7] == State.EXCLUSIVE
    assert pair.root.access(0, True)


def test_relayed_runs_move_together_and_leave_their_gaps(pair):
    start_sparse_relay(pair)
    for first, second in [(pair.child, pair.root), (pair.root, pair.child)] * 3:
        assert all(first.states[page] == State.EXCLUSIVE for page in (0, LEAD_PAGE, 7))
        first.arrive()
        assert all(second.states[page] == State.EXCLUSIVE for page in (0, LEAD_PAGE, 7))
        second.arrive()
        pair.proceed()
    assert all(pair.child.states[page] == State.EXCLUSIVE for page in (1, 2, 3, 5, 6))


def test_a_node_keeps_a_relayed_run_while_python_reads_its_report(pair):
    start_relay(pair, *[pair.root] * 8)
    pair.root.arrive()
    pair.child.arrive()
    lib.dsm_plans_found(pair.child.plans, lib.DSM_FOUND_UNUSED, REGION, 0, 1, True)
    pair.child.finish_pass = lambda: lib.dsm_plans_advance(pair.child.plans, pair.now)
    pair.proceed()
    assert pair.child.plans.report and has_run(pair.child)


def test_a_relayed_run_moves_at_its_deadline(pair):
    start_relay(pair, *[pair.child] * 8)
    assert not pair.root.access(3, False)
    pair.settle(RELAY_NS - STEP_NS)
    assert has_run(pair.root)
