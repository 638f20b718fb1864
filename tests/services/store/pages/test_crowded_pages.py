"""Many claims on one page cost the manager little time and memory, and readers do not disturb each other."""

import pytest

from dsm.base.limits import MAX_PAGE_LENGTH, MAX_STORE_FRAME_BYTES
from dsm.services.protocol.store.locks import PageClaim
from dsm.services.protocol.wire.store.framing import Withdraw, frame
from dsm.services.protocol.wire.store.pages import LockPage, OpenTable, RenewLock
from fuzz.store import running_store


@pytest.fixture
def store():
    with running_store() as store:
        yield store


def lock(number, shared, table=0):
    return frame(number, LockPage((table, 0), None, shared, 1.0, number, None))


def test_a_reader_does_not_revoke_the_expired_lock_of_another_reader(store):
    store.send(1, lock(1, shared=True))
    store.wait(2.0)
    store.send(3, lock(1, shared=True))
    assert store.send(1, frame(2, RenewLock(1, 1.0))) == [(0, None)]


@pytest.mark.parametrize("shared", [False, True])
def test_closing_a_connection_takes_linear_work(store, shared, monkeypatch):
    for number in range(1, 201):
        store.send(1, lock(number, shared))
    comparisons = []
    monkeypatch.setattr(PageClaim, "__eq__", lambda a, b: comparisons.append(a) or a is b)
    store.disconnect(1)
    assert len(comparisons) <= 200


def test_the_manager_does_not_copy_a_page_for_all_waiting_readers_at_once(store):
    [(_, (table, _))] = store.send(1, frame(1, OpenTable("large", 1, MAX_PAGE_LENGTH)))
    store.send(1, lock(1, False, table))
    store.driver.tables.tables[table].pages[0] = bytes(MAX_PAGE_LENGTH), 1
    readers = list(range(1, 13))
    for number in readers:
        store.send(3, lock(number, True, table))
    store.send(1, frame(0, Withdraw(1)))
    granted = []
    for _ in range(2000):
        unsent = sum(len(each.unsent) for each in store.driver._sockets.values())
        assert unsent < 2 * MAX_STORE_FRAME_BYTES
        granted += [number for _, (number, _, _) in store.send(3, b"")]
    assert granted == readers
