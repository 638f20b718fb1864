"""Events in user programs."""

import pickle

import pytest

import dsm
from helpers.threads import interrupt_next_wait, run_in_threads


def test_waiting_threads_continue_when_the_event_is_set(node):
    event = node.event("go")
    assert not event.is_set()
    outcomes = run_in_threads(*[lambda: event.wait(10)] * 3, event.set)
    assert outcomes == [True, True, True, None]
    assert event.is_set() and event.wait() and event.wait(0)
    event.clear()
    assert not event.is_set()
    assert event.wait(0) is event.wait(0.01) is False


def test_a_woken_thread_sees_what_was_written_before_set(node):
    data, event = node.array(None, 1000), node.event("published")

    def publish():
        data[:] = 1.0
        event.set()

    assert run_in_threads(publish, lambda: event.wait(10) and data.sum()) == [None, 1000.0]


def test_ctrl_c_ends_a_wait(node):
    event = node.event("interrupted")
    interrupter = interrupt_next_wait()
    with pytest.raises(KeyboardInterrupt):
        event.wait()
    interrupter.join()
    event.set()
    assert event.wait()


def test_an_invalid_timeout_or_name_is_refused(node):
    with pytest.raises(dsm.UsageError, match="timeout"):
        node.event("x").wait("soon")
    with pytest.raises(dsm.UsageError, match="name of the event"):
        node.event(None)


def test_a_pickled_handle_opens_the_same_event(node):
    pickle.loads(pickle.dumps(node.event("sent"))).set()
    assert node.event("sent").is_set()
    assert repr(node.event("sent")) == "<dsm.Event 'sent'>"
