"""Counters that outgrow 32 bits within weeks."""

import pytest

from dsm.manager.sync.calls import PendingCalls
from dsm.manager.sync.ordering import decode_time, encode_time


@pytest.mark.parametrize("number", [2**32 - 1, 2**32])
def test_the_times_of_late_intervals_arrive(number):
    assert decode_time(memoryview(encode_time((number, 5)))) == (number, 5)


def test_tickets_wrap_around_a_call_that_is_still_waiting():
    calls = PendingCalls()
    assert calls.add(None) == 1
    calls._last_ticket = 2**31 - 2
    assert [calls.new_ticket(), calls.new_ticket()] == [2**31 - 1, 2]
