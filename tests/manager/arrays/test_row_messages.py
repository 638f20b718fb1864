"""A manager rejects malformed messages about rows before it touches any memory, and copies exact bytes."""

from unittest import mock

import numpy as np
import pytest

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status, WireError
from dsm.manager.arrays.rows import RowDriver
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.coherence.rows.base import PIECE, STORE, TAKE, Batch

LINK = mock.Mock(node=1)


@pytest.fixture
def driver():
    """The driver of node 0, in a region of two pages that node 1 manages."""
    region, engine = RegionInfo(1, RegionOptions(nbytes=8192, home=1), ADDRESS_LOW, (0, 1)), Engine(0)
    engine.add_region(region)
    pages = mock.Mock(engine=engine, calls={}, frames={1: mock.Mock(region=region)})
    return RowDriver(mock.Mock(), pages, mock.Mock(), mock.Mock())


def _piece(offset, count):
    return np.array([(offset, 0, count, 0)], PIECE).tobytes()


@pytest.mark.parametrize(
    ("operation", "pieces", "nbytes"),
    [
        ("take", b"", 0),
        ("take", b"short", 0),
        ("take", _piece(8192, 1), 0),
        ("take", _piece(-1, 1), 0),
        ("take", _piece(0, 0), 0),
        pytest.param("take", _piece(0, 4096) * 1025, 0, id="too long"),
        ("", _piece(0, 8), 0),
        ("store", _piece(0, 8), 7),
        ("store", _piece(4089, 8), 8),
        ("load", _piece(0, 8), 8),
        ("<f8 <f8", _piece(4092, 1), 8),
        ("<f8 <f8", _piece(0, 2), 8),
        ("|O8 |O8", _piece(0, 1), 8),
        ("<M8[s] <f8", _piece(0, 1), 8),
    ],
)
def test_a_malformed_request_is_rejected(driver, operation, pieces, nbytes):
    with pytest.raises(WireError, match="invalid rows"):
        driver._asked(LINK, 0, RowRequest(1, 1, operation, pieces, (), 0, memoryview(bytes(nbytes))))


@pytest.mark.parametrize(
    ("number", "nbytes", "routes"),
    [(2, 8, []), (1, 7, []), (1, 8, [0]), (1, 0, [0, 0]), (1, 0, [2000]), (1, 0, [-2])],
)
def test_a_malformed_answer_is_rejected(driver, number, nbytes, routes):
    pieces = np.frombuffer(_piece(0, 8), PIECE).copy()
    driver.service.call(Batch(1, TAKE, pieces, memoryview(bytearray(8)), waiter=0))
    with pytest.raises(WireError):
        driver._answered(
            LINK, 0, RowAnswer(number, np.int16(routes).tobytes(), data=memoryview(bytes(nbytes)))
        )
    driver._answered(LINK, 0, RowAnswer(1, data=memoryview(bytes(8))))
    assert not driver.service.waiting


def test_a_store_without_a_deadline_survives_the_death_of_its_receiver(driver):
    pieces = np.frombuffer(_piece(0, 8), PIECE).copy()
    driver._core.control_block.row_area.return_value = area = ffi.new("struct dsm_row_area *")
    driver.service.call(Batch(1, STORE, pieces, memoryview(bytes(8)), waiter=7))
    driver._pages.engine.dead.add(1)
    driver.service.requester.node_lost(1)
    while driver.service.can_advance:
        driver.service.advance()
    driver._pages.waiters.wake.assert_called_once_with(7, Status.OK)
    assert not area.served[0]


@pytest.mark.parametrize("size", [1, 2, 3, 7, 8, 13, 32, 38])
def test_pieces_with_any_alignment_are_stored_and_loaded(size):
    pieces = np.array([(65 * row, size * row, size, 0) for row in range(17)], PIECE)
    rows = np.random.default_rng(0).integers(1, 256, (17, size), np.uint8)
    frames, loaded = np.zeros((17, 65), np.uint8), np.zeros_like(rows)
    arguments = ffi.from_buffer("struct dsm_piece[]", pieces), len(pieces), frames.ctypes.data
    lib.dsm_pieces_copy(*arguments, ffi.from_buffer(rows), True)
    lib.dsm_pieces_copy(*arguments, ffi.from_buffer(loaded), False)
    assert (frames == np.pad(rows, [(0, 0), (0, 65 - size)])).all() and (loaded == rows).all()
