"""The event loop that managers, lease servers and launchers share."""

from __future__ import annotations

import errno
import os
import socket
import time

import pytest

import dsm.system.loop
from dsm.base.limits import FAIR_SHARE
from dsm.system.loop import OUT, Loop


@pytest.fixture
def loop():
    loop = Loop()
    yield loop
    loop.close()


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0), backlog=2 * FAIR_SHARE) as listener:
        listener.setblocking(False)
        yield listener


class Exhausted:
    """A listener that finds no free descriptor a number of times."""

    def __init__(self, listener, failures):
        self.listener, self.failures = listener, failures

    def fileno(self):
        return self.listener.fileno()

    def accept(self):
        if self.failures:
            self.failures -= 1
            raise OSError(errno.EMFILE, "Too many open files")
        return self.listener.accept()


def test_timers_fire_in_the_order_in_which_they_are_due(loop):
    fired = []
    for delay in (0.02, 0.0, 0.01, 0.0):
        loop.call_later(delay, lambda delay=delay: fired.append(delay))
    assert loop.run_until(lambda: len(fired) == 4, 5)
    assert fired == [0.0, 0.0, 0.01, 0.02]


def test_a_condition_that_is_not_met_in_time_is_reported(loop):
    assert not loop.run_until(lambda: False, 0.01)
    assert loop.run_until(lambda: True, 0)


def test_descriptors_are_handled_in_the_order_in_which_they_became_ready(loop):
    ready, pipes = [], [os.pipe() for _ in range(100)]
    for reader, _ in pipes:
        loop.watch(reader, lambda _, fd=reader: (ready.append(fd), loop.unwatch(fd)))
    order = [*range(50, 100), *range(50)]
    for number in order:
        os.write(pipes[number][1], b"x")
    assert loop.run_until(lambda: len(ready) == len(pipes), 5)
    assert ready == [pipes[number][0] for number in order]
    for fd in [fd for pipe in pipes for fd in pipe]:
        os.close(fd)


def test_a_callback_can_unwatch_a_descriptor_that_is_ready_in_the_same_round(loop):
    left, right = socket.socketpair()
    with left, right:
        calls = []
        for this, other in ((left, right), (right, left)):
            loop.watch(this.fileno(), lambda _, o=other: (calls.append(o), loop.unwatch(o.fileno())), OUT)
        loop.run_until(lambda: bool(calls), 5)
        assert len(calls) == 1


def test_connections_are_accepted_a_fair_share_at_a_time(loop, listener):
    accepted, rounds = [], []
    loop.on_round = lambda now: rounds.append(len(accepted))
    loop.accept(listener, accepted.append, None)
    clients = [socket.create_connection(listener.getsockname()) for _ in range(FAIR_SHARE + 3)]
    assert loop.run_until(lambda: len(accepted) == len(clients), 5)
    assert rounds[0] == FAIR_SHARE
    assert not any(sock.getblocking() for sock in accepted)
    for sock in accepted + clients:
        sock.close()


def test_a_connection_without_a_free_descriptor_is_accepted_with_the_one_in_reserve(loop, listener):
    accepted, exhausted = [], []
    loop.accept(Exhausted(listener, 1), accepted.append, lambda error, sock: exhausted.append((error, sock)))
    with socket.create_connection(listener.getsockname()), socket.create_connection(listener.getsockname()):
        assert loop.run_until(lambda: bool(accepted and exhausted), 5)
    [(error, sock)] = exhausted
    assert error.errno == errno.EMFILE
    for each in (sock, *accepted):
        each.close()


def test_a_listener_is_ignored_for_a_while_when_the_reserve_is_spent(loop, listener, monkeypatch):
    monkeypatch.setattr(dsm.system.loop, "ACCEPT_PAUSE_S", 0.05)
    accepted, exhausted = [], []
    loop.accept(Exhausted(listener, 2), accepted.append, lambda error, sock: exhausted.append(sock))
    rounds = []
    loop.on_round = rounds.append
    with socket.create_connection(listener.getsockname()):
        assert loop.run_until(lambda: bool(accepted), 5)
    assert exhausted == [None] and len(rounds) <= 4
    accepted[0].close()


def test_an_answer_that_arrives_during_long_work_precedes_its_timeout(loop):
    events = []
    ours, theirs = socket.socketpair()
    with ours, theirs:
        loop.watch(ours.fileno(), lambda _: events.append(ours.recv(9)))
        loop.call_later(0, lambda: (theirs.send(b"answer"), time.sleep(0.01)))
        loop.set_timeout(0, lambda: events.append("expired"))
        assert loop.run_until(lambda: len(events) == 2, 30)
    assert events == [b"answer", "expired"]
