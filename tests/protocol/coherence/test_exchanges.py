"""A home that exchanges diffs serves other nodes, checks its partner's answers, and survives its death."""

import numpy as np
import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.peers.validation import page_message
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import (
    Flag,
    Kind,
    Lower,
    LowerRuns,
    Message,
    SendDiff,
    SendPages,
    SendPayload,
)
from dsm.protocol.coherence.release.intervals import Interval


class ExchangingHome:
    """Node 0, which has sent an exchange of two pages to node 1.  Another release is waiting."""

    def __init__(self):
        engine = self.engine = Engine(0)
        engine.add_region(RegionInfo(1, RegionOptions(2 * 4096, consistency="release", home=0), 0, (0, 1, 2)))
        self.sent = []
        engine.message(Message(Kind.GET, 1, 0, 2, 1, 1), 0)
        self._write_and_release()
        engine.fence.log.learn([Interval(1, 1, {1: np.array([[0, 2]])})])
        engine.fence.acquire(1, (0, 1), 0)
        self._write_and_release()
        (self.exchange,) = self.sent
        engine.fence.release(1, 0)

    def _write_and_release(self):
        self.engine.prefetch(1, 0, 2, True, 1, 0)
        self.engine.fence.release(1, 0)
        self.perform()

    def perform(self):
        engine = self.engine
        while engine.effects:
            match effect := engine.effects.pop(0):
                case Lower() | LowerRuns():
                    engine.lowered(effect.token, 0)
                case SendDiff():
                    engine.diffed(1, effect.request, effect.runs, [(effect.runs, b"")], 0)
                case SendPages() | SendPayload():
                    self.sent.append(effect.message)

    def receive(self, message):
        self.engine.message(message, 0)
        self.perform()

    def answer(self, pages=2):
        return Message(Kind.DIFFED, 1, 0, 2, self.exchange.request, 0, 0, pages)


@pytest.fixture
def home():
    return ExchangingHome()


def test_a_request_for_a_home_waits_for_only_one_exchange(home):
    home.receive(Message(Kind.GET, 1, 0, 1, 1, 2, Flag.HOME))
    assert [it.kind for it in home.sent] == [Kind.EXCHANGE]
    home.receive(home.answer())
    assert [it.kind for it in home.sent] == [Kind.EXCHANGE, Kind.DATA]


@pytest.mark.parametrize(("sender", "pages"), [(2, 2), (1, 0), (1, 3)])
def test_only_the_partner_answers_and_only_for_open_pages(home, sender, pages):
    region = home.engine.regions[1]
    assert page_message(region, home.answer(), 1) is None
    assert page_message(region, home.answer(pages), sender)


def test_a_round_that_a_death_starts_does_not_ask_the_dead_partner(home):
    sole = home.engine.regions[1].writer.carrier.sole
    sole.age = sole.streaks[:] = 100  # a batch is due
    home.engine.node_lost(1, 0)
    home.perform()
    assert home.engine.fence.is_idle


@pytest.mark.parametrize(("first_home", "answer"), [(1, Kind.DIFFED), (2, Kind.REJECTED)])
def test_a_page_in_flight_needs_a_notice_only_if_a_former_home_may_send_it(first_home, answer):
    engine, options = Engine(0), RegionOptions(4096, consistency="release", home=first_home)
    engine.add_region(RegionInfo(1, options, 0, (0, 1, 2)))
    engine.prefetch(1, 0, 1, False, 1, 0)
    if first_home != 1:
        engine.message(Message(Kind.REHOMED, 1, 0, 1, 0, 1), 0)
    engine.take()
    engine.update_arrived(1, Message(Kind.EXCHANGE, 1, 0, 1, 7, 1), (np.array([[0, 1]]), b""), None)
    assert [effect.message.kind for effect in engine.take()] == [answer]
