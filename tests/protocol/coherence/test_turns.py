"""When a node counts as thrashing, and how its turns and its waits for them end."""

from __future__ import annotations

import pytest

from dsm.base.limits import ADDRESS_LOW, TURN_MAX_NS, TURN_WAIT_MAX_NS
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.peers.validation import turn_message
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import NO_REGION, Flag, Kind, Message, Send
from dsm.protocol.coherence.sequential.thrashing import DenseBlock
from dsm.protocol.coherence.sequential.turns import TurnPhase

FAULT_NS = 200_000


def make_engine(nodes=2, share_in_faults=0.9, consistency="sequential"):
    """Return node 1, whose arbiter and directory are node 0."""
    engine = Engine(1, timeout_ticks=9)
    engine.nodes = tuple(range(nodes))
    options = RegionOptions(nbytes=4096 * 4096, home=0, consistency=consistency)
    engine.add_region(RegionInfo(1, options, ADDRESS_LOW, engine.nodes))
    engine.fault_ns = lambda worker: int(engine.now * share_in_faults)
    return engine


def observe(engine, pages):
    """Report write faults, and return whether the node is thrashing."""
    for page in pages:
        engine.now += FAULT_NS
        engine.turns.observe(1, page, True, 0)
    return engine.turns.phase is TurnPhase.PAUSED


def sent(engine):
    return [effect.message for effect in engine.take() if isinstance(effect, Send)]


def test_many_pages_that_fault_again_are_thrashing():
    assert observe(make_engine(), [*range(200)] * 2)


def test_a_few_busy_pages_are_not_thrashing():
    assert not observe(make_engine(), [*range(20)] * 100)


def test_rare_repeats_are_not_thrashing():
    assert not observe(make_engine(), [page - (page % 20 == 19) for page in range(4000)])


def test_a_read_that_is_reported_after_its_upgrade_is_not_a_repeat():
    engine = make_engine()
    region = engine.regions[1]
    for page in range(200):
        for write in (False, True):
            region.ask(page, page + 1, write)
            (asked,) = sent(engine)
            flags = Flag.WRITE if write else Flag.FRESH
            engine.message(Message(Kind.GRANT, 1, page, 1, asked.request, 1, flags), engine.now)
        engine.now += 2 * FAULT_NS
        for write in (False, True):
            assert not engine.turns.detector.fault(region, page, write, 0, engine.now)


def test_pages_that_fault_again_after_a_synchronization_are_not_thrashing():
    engine = make_engine()
    for _ in range(5):
        engine.sync_count[0] += 1
        assert not observe(engine, range(200))


@pytest.mark.parametrize(("nodes", "share", "expected"), [(2, 0.4, False), (2, 0.6, True), (8, 0.8, False)])
def test_a_node_takes_turns_only_if_one_node_at_a_time_is_faster(nodes, share, expected):
    assert observe(make_engine(nodes, share), [*range(200)] * 2) == expected


def test_limited_regions_take_no_turns():
    limited = make_engine()
    for region in limited.regions.values():
        region.set_obstacle("evicting", True)
    assert not observe(limited, [*range(200)] * 2)


def test_a_pause_without_faults_ends_so_that_the_node_can_find_other_thrashing():
    engine = make_engine()
    assert observe(engine, [*range(200)] * 2)
    engine.tick(engine.now + TURN_MAX_NS)
    assert engine.turns.phase is TurnPhase.OFF and not engine.regions[1].native.is_paused
    assert observe(engine, [*range(1000, 1200)] * 2)


def test_the_working_set_leaves_out_blocks_with_few_faults():
    engine = make_engine()
    observe(engine, [*range(256, 300), 600, 4000])
    assert engine.turns.detector.working_set(1, 4096) == [DenseBlock(1, 256, 256, True)]


@pytest.fixture
def waiting():
    """Return an engine whose fault on page 3000 is waiting for the turn, and its request."""
    engine = make_engine()
    observe(engine, [*range(200)] * 2)
    engine.fault(1, 3000, True, 7, 0, 0, engine.now)
    (request,) = sent(engine)
    assert request.kind == Kind.WANT_TURN
    return engine, request.request


def grant(engine, request):
    engine.message(Message(Kind.TURN, NO_REGION, 0, 0, request, 0), engine.now)


def test_a_turn_begins_with_the_working_set_and_ends_at_its_limit(waiting):
    engine, request = waiting
    grant(engine, request)
    began, asked = engine.now, sent(engine)
    assert {page for it in asked for page in range(it.page, it.page + it.count)} == {*range(256), 3000}
    while engine.turns.phase is TurnPhase.RUNNING:
        engine.tick(engine.deadline)
    assert engine.now == began + TURN_MAX_NS
    assert [message.kind for message in sent(engine)] == [Kind.END_TURN]


def test_a_node_that_does_not_fault_soon_after_its_turn_stops_taking_turns():
    engine = make_engine()
    assert observe(engine, [*range(200)] * 2)
    engine.turns.before_fault(1)
    grant(engine, sent(engine)[0].request)
    for asked in sent(engine):
        answer = Message(Kind.GRANT, 1, asked.page, asked.count, asked.request, 1, Flag.WRITE | Flag.FRESH)
        engine.message(answer, engine.now)
    while engine.turns.phase is TurnPhase.RUNNING:
        engine.tick(engine.deadline)
    assert engine.turns.phase is TurnPhase.PAUSED
    engine.tick(engine.now + 2 * engine.turns.check_ns)
    assert engine.turns.phase is TurnPhase.OFF


def test_a_turn_ends_when_a_worker_synchronizes(waiting):
    engine, request = waiting
    grant(engine, request)
    engine.sync_count[0] += 1
    engine.tick(engine.deadline)
    assert sent(engine)[-1].kind == Kind.END_TURN and engine.turns.phase is TurnPhase.OFF


@pytest.mark.parametrize("cause", ["deadline", "page timeout"])
def test_a_fault_requests_its_page_if_the_turn_does_not_come(waiting, cause):
    engine, request = waiting
    if cause == "deadline":
        engine.tick(engine.now + TURN_WAIT_MAX_NS)
    else:
        engine.age(engine.now)
        engine.age(engine.now)
    assert [(it.kind, it.page) for it in sent(engine)] == [(Kind.END_TURN, 0), (Kind.GET, 3000)]
    grant(engine, request)
    assert engine.turns.phase is TurnPhase.OFF


def test_a_message_about_turns_must_name_its_sender_and_no_region():
    assert turn_message(Message(Kind.END_TURN, NO_REGION, 0, 0, 1, 2), 2) is None
    assert "on behalf of node 2" in turn_message(Message(Kind.END_TURN, NO_REGION, 0, 0, 1, 2), 3)
    assert "region 1" in turn_message(Message(Kind.END_TURN, 1, 0, 0, 1, 2), 2)
