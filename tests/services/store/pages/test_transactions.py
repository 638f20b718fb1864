"""Transactions over several versioned pages."""

from __future__ import annotations

import asyncio

import pytest

import dsm
from helpers.page_programs import fork_in_a_transaction


def test_writes_to_several_tables_appear_at_the_end_of_the_block(client, table, other):
    second = client.pages(table.name + "2", 1, 1)
    with client.transaction() as t:
        t.write(table, 0, b"a")
        t.write(second, 0, b"b")
        assert t.read(table, 0) == b"a\0\0\0" and other.version(0) == 0
    assert (other.read(0), second.read(0)) == ((b"a\0\0\0", 1), (b"b", 1))


def test_a_change_to_a_page_that_was_only_read_is_a_conflict(client, table, other):
    with pytest.raises(dsm.ConflictError), client.transaction() as t:
        t.write(table, 1, t.read(table, 0))
        other.update(0, b"new")
    assert table.version(1) == 0


def test_one_invalid_write_prevents_all(client, table):
    with pytest.raises(dsm.UsageError), client.transaction() as t:
        t.write(table, 0, b"a")
        t.write(table, 10, b"b")
    assert table.version(0) == 0


def test_an_exception_from_inconsistent_reads_is_repeated_and_any_other_is_raised(client, table, other):
    calls = []

    def check(t):
        calls.append(t.read(table, 0))
        if len(calls) == 1:
            other.update(0, b"a")
        t.write(table, 1, t.read(table, 1))
        raise KeyError

    with pytest.raises(KeyError):
        client.transact(check)
    assert len(calls) == 2 and table.version(1) == 0


def test_transact_stops_after_its_attempts(client, table, other):
    with pytest.raises(dsm.ConflictError):
        client.transact(lambda t: other.update(0, t.read(table, 0)), attempts=3)
    assert table.version(0) == 3


def test_threads_lose_no_increment(client, table, background):
    def increment(t):
        for index in (0, 1):
            t.write(table, index, (int.from_bytes(t.read(table, index)) + 1).to_bytes(4))

    for call in [background(client.transact, increment) for _ in range(100)]:
        call.result()
    assert table.read(0) == table.read(1) == ((100).to_bytes(4), 100)


def test_the_largest_transaction_commits_and_a_larger_one_is_refused(client):
    table = client.pages("largest", 4097)
    with client.transaction() as t:
        for index in range(4096):
            t.write(table, index, t.read(table, index))
        with pytest.raises(dsm.TooLargeError):
            t.write(table, 4096, b"")
    assert table.info().writes == 4096


def test_misuse_is_explained(client, table, other):
    with client.transaction() as t, pytest.raises(dsm.UsageError, match="same node or client"):
        t.read(other, 0)
    with pytest.raises(dsm.UsageError, match="outside its `with` block"):
        t.write(table, 0, b"")
    with pytest.raises(dsm.UsageError, match="connect_async"):
        client.transact(asyncio.sleep)


def test_only_the_parent_commits_a_transaction_that_is_open_at_a_fork(cluster, table):
    assert cluster.workers[0].call(fork_in_a_transaction, table.name) == 3
    assert table.version(0) == 1
