"""A node refuses invalid messages of remote access before it touches any memory."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status, WireError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import RemoteAnswer, RemoteRequest
from dsm.protocol.coherence.remote_access import SERVED, RemoteAccess, RowCall


@pytest.fixture
def driver():
    return mock.Mock()


@pytest.fixture
def access(driver):
    """Node 0, whose waiter 7 has sent its first store to node 1."""
    engine = Engine(0)
    engine.nodes = 0, 1, 2
    engine.add_region(RegionInfo(1, RegionOptions(nbytes=8192, page_size=4096), 1 << 40, (1,)))
    access = RemoteAccess(engine, driver.memory, driver.room, driver.send, driver.wake)
    access.begin(RowCall(7, 1, True, np.array([0]), np.zeros(1, "V8"), np.zeros(1, np.bool_)), 0)
    return access


@pytest.mark.parametrize(
    ("offsets", "size", "nbytes"),
    [
        ([-8], 8, 8),
        ([8185], 8, 8),
        ([2**63 - 1], 8, 8),
        ([0], 4097, 4097),
        ([0], 0, 0),
        ([], 8, 0),
        ([0], 8, 7),
    ],
)
def test_invalid_rows_are_refused(access, driver, offsets, size, nbytes):
    request = RemoteRequest(1, 1, size, np.array(offsets, np.int64).data, 0, memoryview(bytes(nbytes)))
    with pytest.raises(WireError, match="invalid rows"):
        access.serve(1, request, 0)
    driver.memory.assert_not_called()


@pytest.mark.parametrize(
    ("node", "number", "rows", "nbytes"), [(2, 1, 1, 0), (1, 2, 1, 0), (1, 1, 2, 0), (1, 1, 1, 8)]
)
def test_an_answer_must_match_its_request(access, node, number, rows, nbytes):
    answer = RemoteAnswer(number, 0, np.full(rows, SERVED, np.int16).data, memoryview(bytes(nbytes)))
    with pytest.raises(WireError):
        access.answered(node, answer, 0)
    assert access.awaited(7) == (1,)


def test_a_store_without_a_deadline_survives_the_death_of_its_receiver(access, driver):
    access.node_lost(1)
    driver.wake.assert_called_once_with(7, Status.OK, 0)
