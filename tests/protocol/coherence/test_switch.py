"""When a `release` region asks for the multiple-writer protocol, and what survives the switch."""

from collections import defaultdict, deque
from unittest import mock

import pytest
from msgspec.structs import replace

from dsm.base.limits import CONFLICT_WEIGHT, CONTENTION_LIMIT
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status, WireError
from dsm.manager.peers import validation
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import (
    Evicted,
    Flag,
    HomeGroup,
    HomeReport,
    Kind,
    Lower,
    LowerRuns,
    Send,
    SendHomeReport,
    SendPages,
    StepDone,
    SwitchStep,
    SwitchWanted,
    Wake,
)
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import PageTable

PAGES = 64
#: Node 0 is the directory node of all pages.
INFO = RegionInfo(1, RegionOptions(PAGES * 4096, consistency="release", starts_single=True), 0, (0, 1, 2))
WAITER = 7


class Nodes:
    """Three engines, and links that deliver immediately unless they are stopped."""

    def __init__(self):
        self.engines = [Engine(node, timeout_ticks=1) for node in range(3)]
        self.links = defaultdict(deque)
        self.stopped = set()
        self.effects = [[] for _ in self.engines]
        self.now = 0
        for engine in self.engines:
            engine.add_region(INFO)

    def region(self, node):
        return self.engines[node].regions[1]

    def run(self):
        while True:
            for engine in self.engines:
                while engine.effects:
                    self._perform(engine, engine.effects.pop(0))
            ready = [link for link, queue in self.links.items() if queue and link not in self.stopped]
            if not ready:
                return
            self._deliver(ready[0][0], self.links[ready[0]].popleft())

    def _perform(self, engine, effect):
        if isinstance(effect, Send | SendPages | SendHomeReport):
            self.links[engine.node, effect.node].append(effect)
        elif isinstance(effect, Lower | LowerRuns):
            engine.lowered(effect.token, self.now)
        else:
            self.effects[engine.node].append(effect)

    def _deliver(self, sender, effect):
        engine = self.engines[effect.node]
        if isinstance(effect, SendHomeReport):
            engine.homes_reported(sender, effect.report, self.now)
            return
        region, message = engine.regions[1], effect.message
        assert not (region.check(message) or validation.page_message(region, message, sender))
        (engine.received if message.kind == Kind.DATA else engine.message)(message, self.now)

    def fetch(self, node, page, write, count=1):
        self.engines[node].prefetch(1, page, count, write, 0, self.now)
        self.run()

    def take(self, *steps):
        for step in steps:
            for engine in self.engines:
                engine.switch(1, step, self.now)
            self.run()
            assert all(StepDone(1, step) in effects for effects in self.effects)

    @property
    def wants_switch(self):
        return any(SwitchWanted(1) in effects for effects in self.effects)

    def woken(self, node):
        return [each for each in self.effects[node] if isinstance(each, Wake) and each.waiter == WAITER]


@pytest.fixture
def nodes():
    return Nodes()


# -- asking for the switch ---------------------------------------------------------------------------------


@pytest.mark.parametrize("reads_first", [False, True])
def test_enough_write_conflicts_in_one_interval_ask_for_the_switch(nodes, reads_first):
    nodes.fetch(0, 0, True, PAGES)
    nodes.fetch(1, 0, True, PAGES)
    for page in range(CONTENTION_LIMIT // CONFLICT_WEIGHT):
        assert not nodes.wants_switch
        if reads_first:
            nodes.fetch(2, page, False)
        nodes.fetch(2, page, True)
    assert SwitchWanted(1) in nodes.effects[1]


def test_unused_read_ahead_pages_do_not_count_as_conflicts(nodes):
    nodes.fetch(0, 0, True, PAGES)
    nodes.region(1).requester.ask_ahead(0, PAGES, True)
    nodes.run()
    for page in range(PAGES):
        nodes.fetch(2, page, True)
    assert not nodes.wants_switch


def test_pages_that_move_after_a_synchronization_are_no_conflicts(nodes):
    for node in (0, 1, 2, 1, 2):
        for page in range(PAGES):
            nodes.fetch(node, page, True)
        nodes.engines[node].fence.count_synchronization()
    assert not nodes.wants_switch


def test_a_few_conflicts_in_each_interval_do_not_add_up(nodes):
    for _ in range(300):
        for node in (1, 2, 1, 2):
            nodes.fetch(node, 0, True)
        for engine in nodes.engines:
            engine.fence.count_synchronization()
    assert not nodes.wants_switch


@pytest.mark.parametrize("count", [1, 2])
def test_many_single_pages_in_one_interval_ask_for_the_switch_but_runs_do_not(nodes, count):
    nodes.region(2).contention_limit = PAGES // 2
    nodes.fetch(1, 0, True, PAGES)
    nodes.engines[1].fence.count_synchronization()
    for page in range(0, PAGES, 2):
        assert not nodes.wants_switch
        nodes.fetch(2, page, True, count)
    assert nodes.wants_switch == (count == 1)


def test_planned_upgrades_of_single_pages_need_no_switch(nodes):
    nodes.region(2).contention_limit = PAGES // 4
    nodes.fetch(1, 0, True, PAGES)
    nodes.fetch(2, 0, False, PAGES)
    nodes.engines[1].fence.count_synchronization()
    for page in range(0, PAGES, 2):
        nodes.engines[2].prefetch(1, page, 1, True, 0, nodes.now)
        get = nodes.engines[2].effects.pop().message
        nodes.region(2).send(0, replace(get, flags=get.flags | Flag.PLANNED))
        nodes.run()
        assert nodes.region(2).table.state[page] == State.EXCLUSIVE
    assert not nodes.wants_switch


def test_taking_over_pages_needs_no_switch(nodes):
    nodes.fetch(1, 0, True)
    nodes.engines[2].take_over(1, 0, 1, WAITER, 0)
    nodes.run()
    assert nodes.woken(2) == [Wake(WAITER, Status.OK)] and not nodes.wants_switch


# -- the switch --------------------------------------------------------------------------------------------


def test_owners_become_homes_and_copies_stay(nodes):
    nodes.fetch(1, 0, True, 2)
    nodes.fetch(2, 1, False)
    nodes.take(*SwitchStep)
    home = nodes.region(1)
    assert [home.placement.is_mine(page) for page in range(3)] == [True, True, False]
    assert [home.table.copysets.of(page) for page in range(2)] == [0, 1 << 2]
    assert home.table.states[:2].tolist() == [State.EXCLUSIVE, State.SHARED]
    assert nodes.region(2).table.state[1] == State.SHARED
    assert nodes.region(2).placement.directory(1) == nodes.region(0).placement.directory(0) == 1
    assert nodes.region(0).placement.is_unclaimed(2)


def test_the_main_owner_gathers_homes_that_alternate(nodes):
    nodes.fetch(1, 0, True, PAGES)
    for page in range(0, PAGES, 8):
        nodes.fetch(2, page, True)
    nodes.take(*SwitchStep)
    assert all(map(nodes.region(1).placement.is_mine, range(PAGES)))


@pytest.mark.parametrize(
    "begin",
    [
        lambda engine: engine.fault(1, 0, True, WAITER, 0, 0, 0),
        lambda engine: engine.prefetch(1, 0, 4, True, WAITER, 0),
        lambda engine: engine.pin(1, 0, 4, False, WAITER, 0),
        lambda engine: engine.rehome(1, 0, 4, WAITER, 0),
    ],
    ids=["fault", "prefetch", "pin", "rehome"],
)
class TestAWaitDuringTheSwitch:
    @pytest.fixture(autouse=True)
    def _begin(self, nodes, begin):
        nodes.fetch(1, 0, True, 4)
        nodes.take(SwitchStep.FREEZE)
        begin(nodes.engines[2])

    def test_succeeds_after_the_last_step(self, nodes):
        nodes.take(SwitchStep.HAND_OVER, SwitchStep.CONVERT)
        assert not nodes.woken(2)
        nodes.take(SwitchStep.RESUME)
        assert [wake.status for wake in nodes.woken(2)] == [Status.OK]

    @pytest.mark.parametrize(
        "steps", [(), (SwitchStep.HAND_OVER, SwitchStep.CONVERT)], ids=["frozen", "converted"]
    )
    @pytest.mark.parametrize(
        ("end", "status"),
        [
            (lambda engine: engine.age(0), Status.PAGE_TIMEOUT),
            (lambda engine: engine.cancel(WAITER, 0), Status.CANCELLED),
            (lambda engine: engine.drop_region(1), Status.CLOSED),
        ],
        ids=["timeout", "cancel", "destroy"],
    )
    def test_can_end_early(self, nodes, steps, end, status):
        nodes.take(*steps)
        end(nodes.engines[2])
        nodes.run()
        assert [wake.status for wake in nodes.woken(2)] == [status]


@pytest.mark.parametrize("last", [SwitchStep.FREEZE, SwitchStep.CONVERT])
def test_a_prefetch_does_not_search_its_window_while_it_waits_for_the_switch(nodes, last):
    nodes.fetch(0, 0, True, PAGES)
    nodes.take(SwitchStep.FREEZE)
    nodes.engines[1].prefetch(1, 0, PAGES, True, WAITER, 0)
    nodes.take(*(step for step in SwitchStep if SwitchStep.FREEZE < step <= last))
    with mock.patch.object(PageTable, "missing_runs", return_value=[]) as search:
        nodes.region(1).requester.serve_waiters(5, 1)
    assert not search.called
    nodes.take(*(step for step in SwitchStep if step > last))
    assert nodes.woken(1) == [Wake(WAITER, 0)]


def test_an_eviction_waits_for_the_switch(nodes):
    nodes.fetch(1, 0, True)
    nodes.fetch(2, 0, False)
    nodes.take(SwitchStep.FREEZE)
    nodes.engines[2].evict(1, 0, 1, True, 5, 0)
    nodes.take(SwitchStep.HAND_OVER, SwitchStep.CONVERT)
    assert Evicted(5) not in nodes.effects[2]
    nodes.take(SwitchStep.RESUME)
    assert Evicted(5) in nodes.effects[2] and nodes.region(2).table.state[0] == State.INVALID


def test_void_data_may_arrive_after_the_switch(nodes):
    nodes.fetch(1, 0, True, 2)
    nodes.stopped = {(1, 2)}
    nodes.region(2).requester.ask_ahead(0, 2, False)
    nodes.run()
    nodes.fetch(0, 0, True, 2)
    nodes.take(*SwitchStep)
    assert nodes.links[1, 2]
    nodes.stopped.clear()
    nodes.run()
    assert not nodes.region(2).table.states.any()


def test_destroying_the_region_ends_an_unfinished_step(nodes):
    nodes.stopped = {(2, 0)}
    nodes.fetch(2, 0, True)
    nodes.engines[2].switch(1, SwitchStep.FREEZE, 0)
    nodes.run()
    assert StepDone(1, SwitchStep.FREEZE) not in nodes.effects[2]
    nodes.engines[2].drop_region(1)
    nodes.run()
    assert StepDone(1, SwitchStep.FREEZE) in nodes.effects[2]
    assert not nodes.engines[2].switch(1, SwitchStep.HAND_OVER, 0)


@pytest.mark.parametrize(
    ("sender", "groups", "reason"),
    [
        (0, [HomeGroup(1, [1, 2], [(PAGES - 1, 2)])], "cannot report"),
        (1, [HomeGroup(1, [1, 2], [(0, 1)])], "cannot report"),
        (0, [HomeGroup(2, [2], [(0, 1)])], "absent pages"),
        (0, [], "none is in flight"),
    ],
)
def test_invalid_reports_are_refused(nodes, sender, groups, reason):
    with pytest.raises(WireError, match="not switching"):
        nodes.engines[2].homes_reported(sender, HomeReport(1, groups), 0)
    nodes.take(SwitchStep.FREEZE)
    with pytest.raises(WireError, match=reason):
        nodes.engines[2].homes_reported(sender, HomeReport(1, groups), 0)
