"""When a node dies, its peers lose the pages that only it had, and keep everything else.

Connects engines by queues, one for each direction between two nodes.  A test decides when each node learns of
a death.
"""

from __future__ import annotations

import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Kind, Wake
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from helpers.engines import ConnectedEngines

OK, PAGE_LOST, PAGE_TIMEOUT = Status.OK, Status.PAGE_LOST, Status.PAGE_TIMEOUT


def test_copies_stay_usable_when_their_directory_node_dies():
    cluster = ConnectedEngines(nodes=3, home=2)
    cluster.access(0, 0, write=True)
    cluster.access(1, 1, write=True)
    cluster.access(0, 1)
    for node in (0, 1):
        cluster.declare_dead(node, 2)
    assert cluster.access(0, 0, write=True) == (OK, -1), "owned exclusively"
    assert cluster.access(0, 1) == (OK, -1), "a read copy"
    assert cluster.access(0, 1, write=True) == (PAGE_LOST, 2)
    assert cluster.access(0, 2) == (PAGE_LOST, 2)
    assert cluster.access(1, 0) == (PAGE_LOST, 2)


def test_waits_for_a_dead_directory_node_end_with_page_lost():
    cluster = ConnectedEngines(nodes=2, home=1)
    cluster.fault(0, 0, write=True, waiter=7)
    cluster.engines[0].pin(1, 1, 2, False, 8, 0)
    cluster.declare_dead(0, 1)
    assert cluster.wakes == [(0, 7, PAGE_LOST, 1), (0, 8, PAGE_LOST, 1)]
    assert {cluster.state(0, page) for page in range(4)} == {State.INVALID}
    cluster.wakes.clear()
    cluster.engines[0].prefetch(1, 0, 4, False, 9, 0)
    cluster.collect(0)
    assert cluster.wakes == [(0, 9, PAGE_LOST, 1)]


def test_only_pages_without_another_copy_die_with_their_owner():
    cluster = ConnectedEngines()
    cluster.access(1, 0, write=True)
    cluster.access(2, 1, write=True)
    for node in (0, 2, 3):
        cluster.declare_dead(node, 1)
    assert cluster.access(2, 0) == (PAGE_LOST, 1)
    assert cluster.access(3, 0, write=True) == (PAGE_LOST, 1)
    assert cluster.access(3, 1, write=True) == (OK, -1)
    assert cluster.access(3, 40) == (OK, -1), "never touched"


def test_a_read_copy_replaces_the_page_of_a_dead_owner():
    cluster = ConnectedEngines()
    cluster.access(1, 0, write=True)
    cluster.access(2, 0)
    for node in (0, 2, 3):
        cluster.declare_dead(node, 1)
    cluster.deliver_all()
    assert cluster.owner(0) == (2, 1 << 2)
    assert cluster.access(3, 0) == (OK, -1)
    assert cluster.access(3, 0, write=True) == (OK, -1)
    assert cluster.state(2, 0) == State.INVALID


def test_pages_in_flight_from_a_dead_node_are_requested_again():
    cluster = ConnectedEngines()
    for page in range(8):
        cluster.access(1, page, write=True)
    cluster.access(3, 2)  # page 2 has a second copy
    cluster.fault(2, 0, waiter=1)
    cluster.deliver(2, 0), cluster.deliver(0, 1), cluster.deliver(1, 2), cluster.deliver(2, 0)
    cluster.fault(2, 1, waiter=1, ip=2)  # the second neighbouring fault starts read-ahead
    cluster.deliver(2, 0)
    cluster.deliver(0, 1)
    assert cluster.state(2, 2) == State.AHEAD
    cluster.fault(2, 2, waiter=5, ip=3)  # waits for a page in flight
    cluster.wakes.clear()
    for node in (0, 2, 3):
        cluster.declare_dead(node, 1)
    cluster.deliver_all()
    assert (2, 5, OK, -1) in cluster.wakes, "from the surviving copy"
    assert (2, 1, PAGE_LOST, 1) in cluster.wakes
    assert cluster.access(2, 5) == (PAGE_LOST, 1)
    assert not cluster.engines[2].regions[1].requests()


def source_dies(write, reader=None):
    """Return a cluster in which node 2 waits for a page that node 1 is to send.  Node 1 will die."""
    cluster = ConnectedEngines()
    cluster.access(1, 0, write=True)
    if reader is not None:
        cluster.access(reader, 0)
    cluster.wakes.clear()
    cluster.fault(2, 0, write, waiter=5)
    cluster.deliver(2, 0)
    return cluster


def test_a_request_to_a_dead_source_is_voided_and_repeated():
    cluster = source_dies(write=False, reader=3)
    cluster.declare_dead(0, 1)
    assert cluster.deliver(0, 2) == [Kind.VOID]
    assert cluster.deliver(2, 0) == [Kind.ABSENT, Kind.GET]
    cluster.deliver_all()
    assert cluster.wakes == [(2, 5, OK, -1)]
    assert cluster.owner(0) == (3, 0b1100)


def test_a_voided_request_ends_with_page_lost_if_no_copy_is_left():
    cluster = source_dies(write=True)
    cluster.declare_dead(0, 1)
    cluster.deliver_all()
    assert cluster.wakes == [(2, 5, PAGE_LOST, 1)]


@pytest.mark.parametrize("write", [False, True])
def test_a_confirmation_in_flight_wins_over_a_void(write):
    cluster = source_dies(write)
    cluster.deliver(0, 1)
    assert cluster.deliver(1, 2) == [Kind.DATA]
    cluster.declare_dead(0, 1)
    assert cluster.deliver(0, 2) == [Kind.VOID]
    assert cluster.deliver(2, 0)[0] == Kind.CONFIRM
    cluster.deliver_all()
    assert cluster.wakes == [(2, 5, OK, -1)]
    assert cluster.owner(0) == (2, 0b100)


def test_data_from_a_dead_node_is_not_installed_after_the_void():
    cluster = source_dies(write=True)
    cluster.deliver(0, 1)
    cluster.declare_dead(0, 1)
    cluster.deliver(0, 2)
    assert cluster.deliver(1, 2) == [Kind.DATA], "node 2 does not know of the death yet"
    assert cluster.state(2, 0) == State.WRITING
    cluster.deliver_all()
    assert cluster.wakes == [(2, 5, PAGE_LOST, 1)]


def test_the_owner_keeps_its_page_if_the_requester_dies_during_invalidations():
    cluster = ConnectedEngines()
    cluster.access(0, 0, write=True)
    cluster.access(2, 0)
    cluster.access(3, 0)
    cluster.fault(1, 0, write=True, waiter=5)
    cluster.deliver(1, 0)
    cluster.deliver(0, 2), cluster.deliver(2, 0)
    cluster.fault(2, 0, waiter=6)
    cluster.deliver(2, 0)
    cluster.declare_dead(0, 1)
    cluster.deliver_all()
    assert (2, 6, OK, -1) in cluster.wakes, "the owner still has it"
    assert cluster.owner(0) == (0, 0b101)


def test_a_page_is_lost_with_a_requester_that_had_the_last_copy():
    cluster = ConnectedEngines()
    cluster.access(0, 0, write=True)
    cluster.access(1, 0)
    cluster.access(2, 0)
    cluster.fault(1, 0, write=True, waiter=5)
    cluster.deliver(1, 0)
    cluster.fault(3, 0, waiter=6)
    cluster.deliver(3, 0)
    cluster.declare_dead(0, 1)
    cluster.deliver_all()
    assert (3, 6, PAGE_LOST, 1) in cluster.wakes


@pytest.mark.parametrize("write", [False, True])
def test_a_page_in_flight_to_a_dead_requester_is_lost_only_if_it_was_to_write(write):
    cluster = ConnectedEngines()
    cluster.access(2, 0, write=True)
    cluster.fault(1, 0, write, waiter=5)
    cluster.deliver(1, 0)
    cluster.fault(3, 0, waiter=6)
    cluster.deliver(3, 0)
    for node in (0, 2, 3):
        cluster.declare_dead(node, 1)
    cluster.deliver_all()
    assert (3, 6, *((PAGE_LOST, 1) if write else (OK, -1))) in cluster.wakes


def test_a_write_does_not_wait_for_the_acknowledgement_of_a_dead_node():
    cluster = ConnectedEngines()
    cluster.access(0, 0, write=True)
    cluster.access(1, 0)
    cluster.access(2, 0)
    cluster.fault(3, 0, write=True, waiter=5)
    cluster.deliver(3, 0)
    cluster.deliver(0, 2), cluster.deliver(2, 0)
    assert not [wake for wake in cluster.wakes if wake[:2] == (3, 5)]
    cluster.declare_dead(0, 1)
    cluster.deliver_all()
    assert (3, 5, OK, -1) in cluster.wakes


def test_a_revocation_of_a_dead_directory_node_is_dropped():
    cluster = ConnectedEngines(nodes=3, home=2)
    cluster.access(0, 0, write=True)
    cluster.engines[0].pin(1, 0, 1, True, 8, 0)
    cluster.collect(0)
    cluster.fault(1, 0, write=True, waiter=5)
    cluster.deliver(1, 2), cluster.deliver(2, 0)
    assert cluster.engines[0].regions[1].revocations()
    for node in (0, 1):
        cluster.declare_dead(node, 2)
    cluster.engines[0].unpin(1, 0, 1, True, 0)
    cluster.deliver_all()
    assert cluster.state(0, 0) == State.EXCLUSIVE
    assert (1, 5, PAGE_LOST, 2) in cluster.wakes


def test_the_search_for_copies_survives_a_second_death():
    cluster = ConnectedEngines()
    cluster.access(1, 0, write=True)
    cluster.access(2, 0), cluster.access(3, 0)
    cluster.declare_dead(0, 1)
    cluster.deliver(0, 3), cluster.deliver(3, 0)
    cluster.declare_dead(0, 2)
    assert cluster.owner(0) == (3, 0b1000)
    cluster = ConnectedEngines()
    cluster.access(1, 0, write=True)
    cluster.access(2, 0)
    cluster.declare_dead(0, 1)
    cluster.fault(3, 0, waiter=5)
    cluster.deliver(3, 0)
    cluster.declare_dead(0, 2)
    cluster.deliver_all()
    assert cluster.owner(0)[0] == LOST
    assert (3, 5, PAGE_LOST, 1) in cluster.wakes


def test_a_region_added_after_a_death_has_the_dead_node_s_pages_lost():
    engine = Engine(3)
    engine.node_lost(1, 0)
    engine.add_region(RegionInfo(1, RegionOptions(nbytes=8 * 4096, home=1), ADDRESS_LOW, (0, 1)))
    engine.fault(1, 0, False, 7, 0, 1, 0)
    assert engine.take() == [Wake(7, PAGE_LOST, 1)]


def test_a_fault_on_a_stopped_worker_s_page_times_out_and_the_page_still_comes():
    cluster = ConnectedEngines(timeout_ticks=3)
    cluster.access(1, 0, write=True)
    cluster.stopped[1] = []
    cluster.fault(2, 0, write=True, waiter=5)
    cluster.deliver_all()
    for ages in range(3):
        assert not [wake for wake in cluster.wakes if wake[:2] == (2, 5)], ages
        cluster.engines[2].age(0)
        cluster.collect(2)
    assert (2, 5, PAGE_TIMEOUT, 0) in cluster.wakes, "node 0 is the directory node"
    cluster.engines[1].lowered(cluster.stopped.pop(1)[0], 0)
    cluster.collect(1)
    cluster.deliver_all()
    assert cluster.state(2, 0) == State.EXCLUSIVE
    assert cluster.access(2, 0, write=True) == (OK, -1)


def test_a_timeout_at_the_directory_node_blames_the_late_node():
    cluster = ConnectedEngines(timeout_ticks=2)
    cluster.access(1, 0, write=True)
    cluster.stopped[1] = []
    cluster.fault(0, 0, waiter=5)
    cluster.engines[0].prefetch(1, 0, 2, True, 6, 0)
    cluster.collect(0), cluster.deliver_all()
    cluster.wakes.clear()
    for _ in range(2):
        cluster.engines[0].age(0)
        cluster.collect(0)
    assert cluster.wakes == [(0, 5, PAGE_TIMEOUT, 1), (0, 6, PAGE_TIMEOUT, 1)]


@pytest.mark.parametrize("owner", [0, 2])
def test_the_owner_keeps_a_page_it_has_not_sent_yet_to_a_dead_requester(owner):
    cluster = ConnectedEngines()
    cluster.access(owner, 0, write=True)
    cluster.engines[owner].pin(1, 0, 1, True, 8, 0)
    cluster.collect(owner)
    cluster.fault(1, 0, write=True, waiter=5)
    cluster.deliver(1, 0), cluster.deliver_all()
    cluster.fault(3, 0, waiter=6)
    cluster.deliver(3, 0)
    for node in (0, 2, 3):
        cluster.declare_dead(node, 1)
    cluster.deliver_all()
    assert cluster.state(owner, 0) == State.EXCLUSIVE
    cluster.engines[owner].unpin(1, 0, 1, True, 10**13)
    cluster.collect(owner), cluster.deliver_all()
    assert (3, 6, OK, -1) in cluster.wakes
    assert cluster.owner(0) == (owner, 1 << owner | 0b1000)


def test_a_range_partly_shared_with_a_dead_reader_can_be_fetched():
    cluster = ConnectedEngines()
    cluster.access(1, 0, write=True), cluster.access(1, 1, write=True)
    cluster.access(2, 1)
    for node in (0, 1, 3):
        cluster.declare_dead(node, 2)
    cluster.engines[3].prefetch(1, 0, 2, False, 5, 0)
    cluster.collect(3), cluster.deliver_all()
    assert (3, 5, OK, -1) in cluster.wakes
    assert cluster.access(3, 1, write=True) == cluster.access(1, 0, write=True) == (OK, -1)


def test_an_unfinished_pin_gives_up_a_range_that_contains_the_page_it_waits_for():
    """The directory takes pages 2 and 3 as one range, but node 1 only shares page 3, whose reader died."""
    cluster = ConnectedEngines()
    cluster.access(1, 2, write=True), cluster.access(1, 3, write=True)
    cluster.access(2, 3)
    for node in (0, 1, 3):
        cluster.declare_dead(node, 2)
    cluster.wakes.clear()
    cluster.engines[1].pin(1, 2, 2, True, 8, 10**13)
    cluster.collect(1)
    cluster.engines[3].prefetch(1, 2, 2, True, 5, 10**13)
    cluster.collect(3)
    cluster.deliver(3, 0), cluster.deliver(0, 1), cluster.deliver(1, 0)
    cluster.deliver_all()
    assert (3, 5, OK, -1) in cluster.wakes
    cluster.engines[3].tick(10**14)
    cluster.collect(3), cluster.deliver_all()
    assert (1, 8, OK, -1) in cluster.wakes
    assert (cluster.state(1, 2), cluster.state(1, 3)) == (State.EXCLUSIVE, State.EXCLUSIVE)


def test_a_revocation_resumes_only_after_a_failed_prefetch_is_complete():
    """The page after the lost one is no longer held here, and node 2 waits for it."""
    cluster = ConnectedEngines(nodes=3, home="cyclic", page_size=1 << 20)  # page n: directory n % 3
    cluster.access(2, 3, write=True)
    cluster.access(0, 3)
    region = cluster.engines[0].regions[1]
    cluster.engines[0].steps.native.holds.at[0].until = 10**12 + 1  # the thread has only just mapped the page
    cluster.fault(2, 3, write=True, waiter=5)
    cluster.deliver(2, 0)
    assert region.revocations(), "a hold time keeps the revocation back"
    cluster.declare_dead(0, 1), cluster.declare_dead(2, 1)
    cluster.engines[0].prefetch(1, 1, 3, True, 9, 10**13)
    cluster.collect(0)
    assert (0, 9, PAGE_LOST, 1) in cluster.wakes
    cluster.deliver_all()
    assert (2, 5, OK, -1) in cluster.wakes
