"""Calls whose answers arrive in any order, and the log that keeps these answers."""

import pytest

from dsm.protocol.replication.stream import AnswerLog, CallStream
from dsm.protocol.replication.tracker import ChangeTracker


def test_a_new_leader_gets_only_the_unanswered_calls_with_their_old_numbers():
    stream, repeated = CallStream(lambda *_: None), []
    for call in "abc":
        stream.send(call)
    assert stream.complete(2) == "b" and stream.complete(2) is None
    stream.redirect(lambda call, serial, _: repeated.append((call, serial, stream.oldest)))
    assert repeated == [("a", 1, 1), ("c", 3, 1)]


def test_a_call_that_an_answer_causes_does_not_overtake_the_repeated_ones():
    stream, order = CallStream(lambda *_: None), []

    def answer_immediately(call, serial, _):
        order.append(stream.complete(serial))
        if call == "a":
            stream.send("c")

    stream.send("a")
    stream.send("b")
    stream.redirect(answer_immediately)
    assert order == ["a", "b", "c"]


def tracked_log():
    tracker = ChangeTracker()
    tracker.active = True
    log = AnswerLog(lambda *key: tracker.mark("answer", *key))
    tracker.kinds["answer"] = log.records(str)
    return log, tracker


@pytest.mark.parametrize(
    ("confirm", "left"),
    [
        (lambda log: log.forget(0, [2, 7]), "ac"),
        (lambda log: log.forget_below(0, 3), "c"),
        (lambda log: log.remove_caller(0), ""),
    ],
)
def test_a_successor_has_the_answers_that_were_not_confirmed(confirm, left):
    (log, tracker), (inherited, successor) = tracked_log(), tracked_log()
    for serial, answer in enumerate("abc", 1):
        log.keep(0, serial, answer)
    log.keep(1, 2, "other")
    records = dict(tracker.changes())
    confirm(log)
    records.update(tracker.changes())
    successor.restore({key: value for key, value in records.items() if value is not None})
    assert [answer for _, answer in inherited.items()] == [*left, "other"]
