"""A node evicts `sequential` copies with few messages, and keeps the last copy of every page."""

import pytest

from dsm.errors import Status
from dsm.protocol.coherence.messages import Kind, Message
from dsm.protocol.coherence.page_table.states import State
from helpers.engines import ConnectedEngines

PAGES, NOW, TICKET = 256, 10**12, 7
DIRECTORY, OWNER, READER = 0, 1, 2


def call(cluster, node, method, *arguments):
    result = getattr(cluster.engines[node], method)(1, *arguments, NOW)
    cluster.collect(node)
    return result


def shared(runs=((0, PAGES),)):
    cluster = ConnectedEngines(pages=PAGES)
    call(cluster, OWNER, "prefetch", 0, PAGES, True, 1)
    cluster.deliver_all()
    for run in runs:
        call(cluster, READER, "prefetch", *run, False, 1)
        cluster.deliver_all()
    return cluster


def evict(cluster, node):
    call(cluster, node, "evict", 0, PAGES, TICKET)


def kept(cluster, node):
    return [page for page in range(PAGES) if cluster.state(node, page) != State.INVALID]


@pytest.mark.parametrize("runs", [[(0, PAGES)], [(page, 1) for page in range(5, 69, 3)]])
def test_a_block_or_a_group_of_scattered_copies_takes_five_messages(runs):
    cluster = shared(runs)
    evict(cluster, READER)
    assert cluster.deliver(READER, DIRECTORY) == [Kind.EVICT]
    assert cluster.deliver(DIRECTORY, OWNER) == [Kind.PROBE]
    assert cluster.deliver(OWNER, DIRECTORY) == [Kind.PRESENT]
    assert cluster.deliver(DIRECTORY, READER) == [Kind.KEEPER]
    assert cluster.deliver(READER, DIRECTORY) == [Kind.ABSENT]
    assert (kept(cluster, READER), cluster.evicted) == ([], [(READER, TICKET)])
    assert {cluster.owner(page) for page in range(PAGES)} == {(OWNER, 1 << OWNER)}


def test_an_owner_passes_ownership_to_a_reader():
    cluster = shared([(2, PAGES - 2)])
    evict(cluster, OWNER)
    cluster.deliver_all()
    assert kept(cluster, OWNER) == [0, 1]
    assert cluster.owner(2) == (READER, 1 << READER)


def test_one_copy_stays_if_both_nodes_evict_at_once():
    cluster = shared()
    evict(cluster, OWNER)
    evict(cluster, READER)
    cluster.deliver_all()
    assert sorted(kept(cluster, OWNER) + kept(cluster, READER)) == list(range(PAGES))
    assert len(cluster.evicted) == 2


def test_last_copies_move_to_another_node_unless_they_are_pinned():
    cluster = shared([(0, 100)])
    call(cluster, OWNER, "pin", 9, 2, False, 1)
    for node in (READER, OWNER):
        evict(cluster, node)
        cluster.deliver_all()
    for run in call(cluster, OWNER, "sole_runs", 0, PAGES):
        call(cluster, 3, "take_over", *run, 1)
        cluster.deliver_all()
    assert kept(cluster, OWNER) == [9, 10]
    assert len(kept(cluster, 3)) == PAGES - 2


@pytest.mark.parametrize("dead", [DIRECTORY, OWNER])
@pytest.mark.parametrize("messages", range(5))
def test_copies_stay_if_another_node_dies_during_the_eviction(dead, messages):
    cluster = shared()
    cluster.stopped[READER] = []
    evict(cluster, READER)
    for link in [(READER, DIRECTORY), (DIRECTORY, OWNER), (OWNER, DIRECTORY), (DIRECTORY, READER)][:messages]:
        cluster.deliver(*link)
    for node in {0, 1, 2, 3} - {dead}:
        cluster.declare_dead(node, dead)
    for token in cluster.stopped.pop(READER):
        cluster.engines[READER].lowered(token, NOW)
    cluster.collect(READER)
    cluster.deliver_all()
    assert (len(kept(cluster, READER)), cluster.evicted) == (PAGES, [(READER, TICKET)])
    assert cluster.access(READER, 0, write=dead == OWNER)[0] == Status.OK


@pytest.mark.parametrize(
    ("sender", "receiver", "kind", "count", "node", "mask", "reason"),
    [
        (READER, DIRECTORY, Kind.EVICT, 2, READER, 0b101, "does not match"),
        (READER, DIRECTORY, Kind.EVICT, 2, READER, 0b10, "does not match"),
        (READER, DIRECTORY, Kind.EVICT, 2, OWNER, 0, "on behalf of"),
        (READER, OWNER, Kind.EVICT, 2, READER, 0, "the directory node of"),
        (READER, OWNER, Kind.PROBE, 2, READER, 0, "not the directory"),
        (OWNER, READER, Kind.KEEPER, 2, OWNER, 0, "not the directory"),
        (DIRECTORY, READER, Kind.KEEPER, 3, OWNER, 0, "did not ask"),
        (DIRECTORY, OWNER, Kind.KEEPER, 2, READER, 0, "did not ask"),
        (DIRECTORY, READER, Kind.KEEPER, 2, 1024, 0, "names node 1024"),
        (READER, DIRECTORY, Kind.ABSENT, 2, READER, 0, "was not asked"),
        (OWNER, DIRECTORY, Kind.INVALIDATED, 2, OWNER, 0, "was not asked"),
    ],
)
def test_invalid_messages_are_rejected(sender, receiver, kind, count, node, mask, reason):
    cluster = shared([(0, 2)])
    evict(cluster, READER)
    cluster.deliver(READER, DIRECTORY)
    message = Message(kind, 1, 0, count, cluster.engines[READER].steps.native.last_request, node, 0, mask)
    assert reason in cluster.engines[receiver].regions[1].check(message, sender)
