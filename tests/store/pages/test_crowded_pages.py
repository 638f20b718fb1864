"""Many claims on one page cost the manager little time and memory, and readers do not disturb each other."""

import pytest

from dsm.base.limits import MAX_DEPOT_FRAME_BYTES, MAX_PAGE_LENGTH
from dsm.protocol.store.locks import PageClaim
from dsm.protocol.wire.store.framing import Withdraw, frame
from dsm.protocol.wire.store.pages import LockPage, OpenTable, RenewLock
from fuzz.depot import running_depot


@pytest.fixture
def depot():
    with running_depot() as depot:
        yield depot


def lock(number, shared, table=0):
    return frame(number, LockPage((table, 0), None, shared, 1.0, number, None))


def test_a_reader_does_not_revoke_the_expired_lock_of_another_reader(depot):
    depot.send(1, lock(1, shared=True))
    depot.wait(2.0)
    depot.send(3, lock(1, shared=True))
    assert depot.send(1, frame(2, RenewLock(1, 1.0))) == [(0, None)]


@pytest.mark.parametrize("shared", [False, True])
def test_closing_a_connection_takes_linear_work(depot, shared, monkeypatch):
    for number in range(1, 201):
        depot.send(1, lock(number, shared))
    comparisons = []
    monkeypatch.setattr(PageClaim, "__eq__", lambda a, b: comparisons.append(a) or a is b)
    depot.disconnect(1)
    assert len(comparisons) <= 200


def test_the_manager_does_not_copy_a_page_for_all_waiting_readers_at_once(depot):
    [(_, (table, _))] = depot.send(1, frame(1, OpenTable("large", 1, MAX_PAGE_LENGTH)))
    depot.send(1, lock(1, False, table))
    depot.driver.tables.tables[table].pages[0] = bytes(MAX_PAGE_LENGTH), 1
    readers = list(range(1, 13))
    for number in readers:
        depot.send(3, lock(number, True, table))
    depot.send(1, frame(0, Withdraw(1)))
    granted = []
    for _ in range(2000):
        unsent = sum(len(each.unsent) for each in depot.driver._sockets.values())
        assert unsent < 2 * MAX_DEPOT_FRAME_BYTES
        granted += [number for _, (number, _, _) in depot.send(3, b"")]
    assert granted == readers
