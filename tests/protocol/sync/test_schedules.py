"""Schedules for large values, run on channels without any buffer: both ends must be at the same step."""

from collections import Counter, deque

from hypothesis import given
from hypothesis import strategies as st

from dsm.protocol.sync.schedules import gather_steps, place_of, reduce_steps

#: Rank -> node.  Some ranks are missing, as after the death of a node.
JOBS = st.dictionaries(st.integers(0, 40), st.integers(0, 11), min_size=2, max_size=30)


def pairs(nodes, schedule, argument):
    """Yield (sender, its step, receiver, its step) for each transfer; fail on a deadlock."""
    todo = {rank: deque(schedule(place_of(rank, nodes), argument)) for rank in nodes}
    while any(todo.values()):
        ready = [rank for rank, steps in todo.items() if steps and todo[steps[0].peer][0].peer == rank]
        own = todo[ready[0]].popleft()
        other = todo[own.peer].popleft()
        assert (own.send, own.receive) == (other.receive, other.send)
        yield ready[0], own, own.peer, other
        yield own.peer, other, ready[0], own


def reduce(nodes, items):
    """Return each rank's result as formulas, and the items that each node has sent to others."""
    arrays, sent = {rank: [str(rank)] * items for rank in nodes}, Counter()
    for sender, out, receiver, step in pairs(nodes, reduce_steps, items):
        arrived, own = arrays[sender][out.send], arrays[receiver][step.receive]
        combined = [f"( {a} {b} )" for a, b in zip(own, arrived, strict=True)]
        arrays[receiver][step.receive] = combined if step.combines else arrived
        sent[nodes[sender]] += len(arrived) * (nodes[sender] != nodes[receiver])
    return list(arrays.values()), sent


@given(JOBS, st.integers(0, 20))
def test_all_ranks_get_the_same_formula_with_each_value_once(nodes, items):
    first, *others = reduce(nodes, items)[0]
    assert all(other == first for other in others)
    assert all(
        sorted(int(word) for word in item.split() if word.isdigit()) == sorted(nodes) for item in first
    )


@given(JOBS)
def test_the_numbers_of_the_nodes_do_not_affect_the_result(nodes):
    assert reduce(nodes, 9)[0] == reduce({rank: 20 - node for rank, node in nodes.items()}, 9)[0]


def test_the_traffic_of_a_node_does_not_grow_with_its_ranks():
    assert set(reduce({rank: rank % 8 for rank in range(40)}, 80)[1].values()) == {2 * 70}


@given(JOBS, st.sets(st.integers(0, 40)))
def test_each_object_reaches_each_rank_and_each_node_once(nodes, senders):
    senders &= nodes.keys()
    known, entered = {rank: [rank] * (rank in senders) for rank in nodes}, Counter()
    for sender, step, receiver, _ in pairs(nodes, gather_steps, senders):
        assert set(step.send) <= set(known[sender])
        known[receiver] += step.send
        entered.update((nodes[receiver], each) for each in step.send if nodes[sender] != nodes[receiver])
    assert all(sorted(each) == sorted(senders) for each in known.values())
    assert set(entered.values()) <= {1}
