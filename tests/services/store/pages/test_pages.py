"""Tables of versioned pages: reading, writing, caching and locking."""

from __future__ import annotations

import uuid

import numpy as np
import pytest

import dsm
from helpers.waiting import wait_until

ZEROS = bytes(4)


@pytest.mark.parametrize("length", [1, 4099, 4 << 20])
def test_every_kind_of_client_reads_updates_edits_and_transacts(any_client, length):
    table = any_client.pages(uuid.uuid4().hex, 2, length, cache=0)
    assert table.read(1) == (bytes(length), 0)
    assert table.update(1, np.full(length, 7, "u1"), expected=0) == 1
    with table.edit(1) as page:
        page[-1] += 1
    any_client.transact(lambda t: t.write(table, 0, t.read(table, 1)))
    assert table.read(0) == (b"\7" * (length - 1) + b"\10", 1) and table.version(1) == 2
    table.destroy()


def test_an_update_that_expects_an_old_version_writes_nothing(table, other):
    other.update(0, b"a")
    for expected in (0, 2**32 + 1, 2**64 - 1):
        with pytest.raises(dsm.ConflictError, match=f"has version 1, not {expected}"):
            table.update(0, b"b", expected=expected)
    assert table.read(0) == (b"a\0\0\0", 1)


@pytest.mark.parametrize("index", [10, -1, 2**64, 1.5, "1", None, [1]])
def test_an_index_outside_the_table_is_refused(table, index):
    assert table.read(9) == (ZEROS, 0)
    for call in (
        table.read,
        table.version,
        lambda i: table.update(i, b""),
        lambda i: table.edit(i).__enter__(),
    ):
        with pytest.raises(dsm.UsageError, match="index"):
            call(index)


@pytest.mark.parametrize("data", ["text", 3, None, b"12345", np.zeros(1)])
def test_data_that_is_not_a_page_is_refused(table, data):
    with pytest.raises(dsm.UsageError, match="cannot write"):
        table.update(0, data)


def test_an_array_of_dates_is_stored_and_one_of_pointers_is_refused(client):
    table = client.pages("dates", 1, 8)
    table.update(0, np.array([5], "M8[s]"))
    with pytest.raises(dsm.UsageError, match="Python objects"):
        table.update(0, np.array([None]))
    assert table.read(0) == ((5).to_bytes(8, "little"), 1)


def test_each_way_in_which_opening_fails_has_its_error(client, table):
    with pytest.raises(dsm.UnknownNameError, match="no table named 'absent'"):
        client.pages("absent")
    with pytest.raises(dsm.UsageError, match="exists with 10 pages of 4 bytes"):
        client.pages(table.name, 11)
    with pytest.raises(dsm.UsageError, match="page_length"):
        client.pages("long", 1, "5M")
    with pytest.raises(dsm.TooLargeError, match="DSM_TABLE_BYTES"):
        client.pages("huge", 2**60)


def test_removed_pages_leave_the_caches_and_return_as_zeros_with_a_new_version(table, other):
    table.update(9, b"gone")
    other.read(9)
    table.resize(9)
    with pytest.raises(dsm.UsageError, match="below 9"):
        other.read(9)
    table.resize(20)
    assert table.read(9) == (ZEROS, 2) and other.read(19) == (ZEROS, 0) and other.info().count == 20


def test_a_destroyed_table_is_not_confused_with_its_successor(client, table, other):
    other.read(0)
    table.destroy()
    client.pages(table.name, 1)
    with pytest.raises(dsm.ClosedError):
        other.read(0)


# -- caches ----------------------------------------------------------------------------------------------


def test_a_write_invalidates_other_caches_before_it_returns(table, other):
    for version in range(1, 50):
        table.update(0, version.to_bytes(4))
        assert other.read(0) == (version.to_bytes(4), version)


def test_an_unchanged_page_is_transferred_once_for_all_clones(client, table):
    with client.clone() as clone:
        clone.pages(table.name).read(0)
    wait_until(lambda: table.read(0) and table.info().reads > 1, what="the copy expires and is checked")
    assert table.info().transfers == 1


def test_the_cache_is_bounded(client, table):
    client.pages(table.name, cache=600)  # two pages with their overhead
    for index in (0, 1, 2, 2, 0):
        table.read(index)
    assert table.info().transfers == 4


# -- locks -----------------------------------------------------------------------------------------------


def test_an_edit_is_private_until_it_ends_and_then_has_the_new_version(table, other):
    editing = table.edit(0)
    with editing as page:
        page[:] = b"mine"
        assert other.read(0) == (ZEROS, 0) and editing.version == 0
    page[0] = 0
    assert other.read(0) == table.read(0) == (b"mine", 1) and editing.version == 1


def test_a_failed_edit_writes_nothing_and_unlocks(table):
    with pytest.raises(KeyError), table.edit(0) as page:
        page[0] = 1
        raise KeyError
    with pytest.raises(dsm.UsageError, match="changed its length"), table.edit(0, timeout=0) as page:
        page[:] = b"x"
    assert table.read(0) == (ZEROS, 0) and table.info().locked == 0


def test_a_shared_lock_admits_only_readers(table, other):
    with table.read_lock(0), other.try_read_lock(0) as data, other.try_edit(0) as page:
        assert (data, page) == (ZEROS, None)
    with table.read_lock(0), pytest.raises(dsm.WaitTimeoutError):
        other.update(0, b"", timeout=0.02)


def test_waiters_are_served_in_order_and_readers_do_not_overtake(table, other, background):
    def read():
        with other.read_lock(0) as data:
            return data

    with table.read_lock(0):
        calls = []
        for call in (lambda: other.update(0, b"1111"), read, lambda: other.update(0, b"2222"), read):
            calls.append(background(call))
            wait_until(lambda: table.info().waiting == len(calls))
    assert [call.result() for call in calls] == [1, b"1111", 2, b"2222"]


def test_an_expired_lock_is_lost_only_if_another_thread_needs_it(table, other):
    with table.edit(0, duration="1ms"):
        pass
    with pytest.raises(dsm.LeaseExpiredError), table.edit(0, duration="1ms"):
        other.update(0, b"mine")
    assert table.read(0) == (b"mine", 2)


def test_a_renewed_lock_stays(table, other):
    editing = table.edit(0, duration="1ms")
    with editing, pytest.raises(dsm.WaitTimeoutError):
        editing.renew("10m")
        other.update(0, b"", timeout=0.05)
    assert editing.version == 1


def test_a_wait_that_would_be_a_deadlock_is_refused(table, other, background):
    def opposite():
        with other.edit(1), other.edit(0):
            pass

    with table.edit(0):
        waiter = background(opposite)
        wait_until(lambda: table.info().waiting)
        for index in (0, 1):
            with pytest.raises(dsm.ConflictError, match="this thread holds"):
                table.update(index, b"")
    waiter.result()
