"""Every entry point of the engine reports an impossible state together with the history of the page."""

from __future__ import annotations

import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import InternalError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Flag, Kind, Lower, Message
from dsm.protocol.coherence.page_table.states import State

PAGE = 3


@pytest.fixture
def engine():
    """Return the engine of node 0 of two, which is the directory node of every page."""
    engine = Engine(0)
    engine.add_region(RegionInfo(1, RegionOptions(64 * 4096, "grid", home=0), 0, (0, 1)))
    return engine


def error_of(engine, event):
    """Return the text of the error that `event` raises."""
    with pytest.raises(InternalError) as raised:
        event()
    text = str(raised.value)
    assert f"node 0, region 1: page {PAGE} is " in text
    assert text.count("node 0, region 1:") == 1
    return text


def message(kind, flags=0, node=1, request=1):
    return Message(kind, 1, PAGE, 1, request, node, flags)


def set_state(engine, state):
    engine.regions[1].table.states[PAGE] = state


def test_message(engine):
    text = error_of(engine, lambda: engine.message(message(Kind.CONFIRM), 0))
    assert "no such transaction" in text and "  CONFIRM 3+1 request 1 of node 1 0x0" in text


def test_request_of_an_owner_for_its_own_page(engine):
    engine.message(message(Kind.GET, Flag.WRITE), 0)
    engine.take()
    text = error_of(engine, lambda: engine.message(message(Kind.GET, request=2), 0))
    assert "requested a copy of page 3, which it owns" in text
    assert text.index("GET 3+1 request 1") < text.index("GET 3+1 request 2")
    assert engine.recent()[-1] == "region 1  GET 3+1 request 2 of node 1 0x0"


def test_data(engine):
    engine.message(message(Kind.GET, Flag.WRITE), 0)  # node 1 owns the page
    engine.fault(1, PAGE, False, 0, 0, 0, 0)
    [request] = [it.request for it in engine.regions[1].requests() if it.page == PAGE]
    set_state(engine, State.SHARED)
    error_of(engine, lambda: engine.message(message(Kind.DATA, node=0, request=request), 0))


def test_acknowledgement_of_the_workers(engine):
    engine.fault(1, PAGE, True, 0, 0, 0, 0)
    engine.take()
    engine.message(message(Kind.GET), 10**12)
    [lower] = [effect for effect in engine.take() if isinstance(effect, Lower)]
    set_state(engine, State.INVALID)
    text = error_of(engine, lambda: engine.lowered(lower.token, 10**12))
    assert "no transition for 'downgraded'" in text and "in a transaction" in text


def test_tick(engine):
    engine.fault(1, PAGE, True, 0, 0, 0, 0)
    engine.message(message(Kind.GET), 1)
    assert engine.deadline is not None  # the page is held for the thread that waited
    set_state(engine, State.READING)
    error_of(engine, lambda: engine.tick(10**12))


def test_unpin(engine):
    engine.pin(1, PAGE, 1, True, 0, 0)
    engine.message(message(Kind.GET), 10**12)
    set_state(engine, State.READING)
    error_of(engine, lambda: engine.unpin(1, PAGE, 1, True, 10**12))


def test_the_error_names_the_page_of_a_range_that_is_wrong(engine):
    set_state(engine, State.READING)
    with pytest.raises(
        InternalError, match=r"page 3 is READING: no transition[^\n]*\nnode 0, region 1: page 3 "
    ):
        engine.run(lambda: engine.regions[1].transition("ask-read", 0, 8), 0)
