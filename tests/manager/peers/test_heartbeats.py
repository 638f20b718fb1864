"""When a silent node is dropped."""

from types import SimpleNamespace

import pytest

from dsm.manager.peers.heartbeats import BUSY_TIMEOUTS, PROBES, TICKS, Heartbeats
from dsm.manager.peers.link import Traffic
from dsm.protocol.wire.companies import Company, GroupConfig

RING = GroupConfig(1, tuple(Company(node, node, backups=((node + 1) % 4,)) for node in range(4)))


def dropped_by_node_1(silent, ticks, timeout_s=1.0, is_busy=False, unreported=0, talks_for=0, outage=None):
    """With `outage`, the watchdogs are silent too, and probes get an answer after that many ticks."""

    def probe(node, timeout_s, answered):
        if outage is not None and tick > outage:
            answered()

    watchdog = SimpleNamespace(
        feed=lambda: None,
        silence=lambda _: unreported if outage is None else tick,
        take_busy=lambda _: is_busy,
        probe=probe,
    )
    dropped = set()
    links = {
        node: SimpleNamespace(sending=True, traffic=Traffic(), lose=lambda _, node=node: dropped.add(node))
        for node in (0, 2, 3)
    }
    members = SimpleNamespace(node=1, nodes=[0, 1, 2, 3], links=links, group_config=RING, on=lambda *_: None)
    heartbeats = Heartbeats(members, watchdog, lambda *_: None, timeout_s, lambda node: node == 0)
    for tick in range(-talks_for, 1 + ticks):
        for node in links.keys() - silent if tick > 0 else links:
            links[node].traffic.bytes_in += 1
        heartbeats.tick()
    return dropped


def test_a_node_is_dropped_after_the_timeout_and_not_earlier():
    assert dropped_by_node_1({2}, TICKS - 1) == set()
    assert dropped_by_node_1({2}, TICKS) == {2}


@pytest.mark.parametrize("silent", [{0}, {2, 3}], ids=["the only coordinator", "a leader and its backup"])
def test_nodes_that_cannot_be_replaced_are_awaited(silent):
    assert dropped_by_node_1(silent, 5 * TICKS) == set()


def test_a_timeout_of_zero_drops_no_node():
    assert dropped_by_node_1({2}, 5 * TICKS, timeout_s=None) == set()


@pytest.mark.parametrize("state", [{"is_busy": True}, {"unreported": -1}], ids=["busy", "not yet watched"])
def test_a_node_that_may_be_working_gets_more_time(state):
    assert dropped_by_node_1({2}, BUSY_TIMEOUTS * TICKS - 1, **state) == set()
    assert dropped_by_node_1({2}, BUSY_TIMEOUTS * TICKS, **state) == {2}


def test_silence_during_long_work_counts_once_the_links_have_been_read():
    assert dropped_by_node_1({2}, 1 + PROBES, unreported=TICKS) == set()
    assert dropped_by_node_1({2}, 2 + PROBES, unreported=TICKS) == {2}


def test_missing_reports_do_not_count_while_the_link_works():
    assert dropped_by_node_1({2}, TICKS - 1, unreported=TICKS, talks_for=1) == set()


def test_an_outage_within_the_timeout_is_survived_although_the_connections_stay_silent():
    assert dropped_by_node_1({2}, BUSY_TIMEOUTS * TICKS - 1, outage=TICKS) == set()
    assert dropped_by_node_1({2}, BUSY_TIMEOUTS * TICKS + PROBES, outage=TICKS) == {2}


def test_a_longer_outage_drops_the_node():
    assert dropped_by_node_1({2}, TICKS + PROBES, outage=TICKS + 1) == {2}
