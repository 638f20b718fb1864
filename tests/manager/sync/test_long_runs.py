"""Counters that outgrow 32 bits within weeks."""

import numpy as np
import pytest

from dsm.manager.sync.calls import PendingCalls
from dsm.manager.sync.ordering import Ordering
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.release.intervals import Interval


@pytest.mark.parametrize("number", [2**32 - 1, 2**32])
def test_times_and_notices_of_late_intervals_arrive(number):
    here, there = Engine(0).fence, Engine(1).fence
    here.log.learn([Interval(0, number, {1: np.array([[0, 1]])})])
    payload = Ordering(here, None).payload(1, (number, 5))
    assert Ordering(there, None).read_reply(0, memoryview(payload)) == (number, 5)
    assert there.log.known(0) == number


def test_tickets_wrap_around_a_call_that_is_still_waiting():
    calls = PendingCalls()
    assert calls.add(None) == 1
    calls._last_ticket = 2**31 - 2
    assert [calls.new_ticket(), calls.new_ticket()] == [2**31 - 1, 2]
