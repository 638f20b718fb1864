"""A manager rejects malformed requests and answers about rows before it touches any memory."""

from unittest import mock

import numpy as np
import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import WireError
from dsm.manager.arrays.rows import RowDriver
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.coherence.rows.base import PIECE, Batch, parse_operation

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
    ("types", "pieces", "nbytes"),
    [
        ("", b"", 0),
        ("", b"short", 0),
        ("", _piece(8192, 1), 0),
        ("", _piece(-1, 1), 0),
        ("", _piece(0, 0), 0),
        pytest.param("", _piece(0, 4096) * 1025, 0, id="too long"),
        ("<f8 <f8", _piece(4092, 1), 8),
        ("<f8 <f8", _piece(0, 2), 8),
        ("|O8 |O8", _piece(0, 1), 8),
        ("<M8[s] <f8", _piece(0, 1), 8),
    ],
)
def test_a_malformed_request_is_rejected(driver, types, pieces, nbytes):
    with pytest.raises(WireError, match="invalid rows"):
        driver._asked(LINK, 0, RowRequest(1, 1, types, pieces, (), memoryview(bytes(nbytes))))


@pytest.mark.parametrize(
    ("number", "nbytes", "routes"), [(2, 8, []), (1, 7, []), (1, 8, [0]), (1, 0, [0, 0]), (1, 0, [2000])]
)
def test_a_malformed_answer_is_rejected(driver, number, nbytes, routes):
    pieces = np.frombuffer(_piece(0, 8), PIECE).copy()
    driver.service.call(Batch(1, parse_operation(""), pieces, memoryview(bytearray(8)), waiter=0))
    with pytest.raises(WireError):
        driver._answered(
            LINK, 0, RowAnswer(number, np.int16(routes).tobytes(), data=memoryview(bytes(nbytes)))
        )
    driver._answered(LINK, 0, RowAnswer(1, data=memoryview(bytes(8))))
    assert not driver.service.waiting
