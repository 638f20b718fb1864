"""A revocation is complete when all its commands are acknowledged."""

import pytest

from dsm._native import ffi, lib


@pytest.fixture
def acknowledge():
    """Revocation 1 waits for workers 0 and 1.  Revocations -2 and 3 wait for later commands of worker 0."""
    commands = ffi.gc(ffi.new("struct dsm_awaited_commands *"), lib.dsm_awaited_commands_free)
    for token, worker, sequence in (1, 0, 5), (1, 1, 9), (-2, 0, 6), (3, 0, 7):
        lib.dsm_await_command(commands, token, worker, sequence)
    return lambda worker, sequence: list(iter(lambda: lib.dsm_acknowledge(commands, worker, sequence), 0))


def test_an_acknowledgement_covers_the_earlier_commands_of_its_worker(acknowledge):
    assert acknowledge(1, 9) == []
    assert acknowledge(0, 6) == [1, -2]
    assert acknowledge(0, 7) == [3]


def test_a_stopped_worker_delays_only_its_own_revocations(acknowledge):
    assert acknowledge(0, 7) == [-2, 3]
    assert acknowledge(1, 8) == []
    assert acknowledge(1, 9) == [1]
