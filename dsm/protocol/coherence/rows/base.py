"""The data that both sides of a row operation use, and the interface of their driver.

Each side is a generator that yields the condition for its next step.  `RowService` resumes it only when all
effects of the engine have been performed, so the page table then shows what workers may do.
"""

import functools
import re
from collections.abc import Callable, Generator
from typing import NamedTuple, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.vector_time import Time

type Numbers = npt.NDArray[np.int64]
type Flags = npt.NDArray[np.bool_]
type Pieces = npt.NDArray[np.void]
type Condition = Callable[[], object]
type Steps = Generator[Condition]

#: A *piece* is the part of a row that lies on one page of 4 KiB; see `struct dsm_piece`.
PIECE = np.dtype([("offset", "<i8"), ("at", "<u4"), ("count", "<u2"), ("is_final", "<u2")])
#: The *route* of a piece is `SERVED`, `DECLINED`, or the node to ask next.  A directory adds `FINAL` to the
#: owner.
SERVED, DECLINED, FINAL = -1, -2, 1 << 14

_NO_ROUTES: Numbers = np.zeros(0, np.int64)
_NUMPY_TYPES = re.compile(r"([<>|][biufcmM]\d{1,2}(\[\w+\])?( |$)){2}")
_BFLOAT16_VALUE_BYTES = {"bfloat16 bfloat16": 2, "bfloat16 <f4": 4, "bfloat16 <f8": 8}


class Operation(NamedTuple):
    """A load or store of bytes, or an addition of values to items."""

    #: "take", "load", "store", or the dtypes of an addition's items and values, such as ``<f4 <f8``.
    name: str
    item_bytes: int = 1
    value_bytes: int = 1
    writes: bool = False
    adds: bool = False
    #: True for remote access: no node fetches a page for it, and the thread handles the declined pieces.
    may_decline: bool = False


TAKE = Operation("take")
LOAD = Operation("load", may_decline=True)
STORE = Operation("store", writes=True, may_decline=True)
_COPIES = {each.name: each for each in (TAKE, LOAD, STORE)}


@functools.lru_cache(256)
def parse_operation(name: str) -> Operation | None:
    """Return the operation with a name, or None if a manager cannot perform it."""
    if name in _COPIES:
        return _COPIES[name]
    if name in _BFLOAT16_VALUE_BYTES:
        return Operation(name, 2, _BFLOAT16_VALUE_BYTES[name], writes=True, adds=True)
    if not _NUMPY_TYPES.fullmatch(name):
        return None
    try:
        item, value = (np.zeros(1, dtype) for dtype in name.split())
        np.add.at(item, [0], value)
    except TypeError, ValueError, OverflowError:
        return None
    return Operation(name, item.itemsize, value.itemsize, writes=True, adds=True)


class Batch(msgspec.Struct, eq=False):
    """The pieces of one call of a worker, or of one request of another node."""

    region: int
    operation: Operation
    pieces: Pieces
    #: The values to write, or room for the loaded bytes.
    data: memoryview
    #: The thread that waits for a call; None for a request.
    waiter: int | None = None
    #: One for each piece.
    routes: Numbers = _NO_ROUTES
    #: From this time on, by this node's clock, none of the pieces can be stored.
    expires: int = 0
    #: `Engine.ages` at the latest progress.
    age: int = 0
    #: The number of unfinished releases that the batch has started.
    releases: int = 0
    #: For the race check: the vector time that covers the additions of other owners.
    time: Time = ()
    #: True once `data` must no longer be used.
    is_over: bool = False


class RowError(Exception):
    """Ends a batch with a status, the node that caused it, and the reason for `Status.LIMIT`."""

    def __init__(self, status: int, node: int, reason: str = "") -> None:
        super().__init__(status, node, reason)
        self.status, self.node, self.reason = status, node, reason


class RowBackend(Protocol):
    """The manager or the simulator.  Callbacks run in order with the engine's effects."""

    def clock(self) -> int:
        """Return this node's monotonic time in nanoseconds."""

    def is_cancelled(self, batch: Batch) -> bool:
        """Return whether a call's thread has stopped waiting for it, because its node was closed."""

    def access(self, batch: Batch, pieces: Pieces) -> None:
        """Perform the batch's operation on the frames of some pieces."""

    def pack(self, batch: Batch, pieces: Pieces) -> memoryview:
        """Return the data of some pieces without gaps, for the next message."""

    def unpack(self, batch: Batch, pieces: Pieces, packed: memoryview) -> None:
        """Do the reverse of `pack`."""

    def has_memory(self, region: int, pieces: Pieces) -> Flags | bool:
        """Return which pieces can be accessed without `admit`."""

    def admit(self, region: int, page: int, write: bool, then: Callable[[RowError | None], None]) -> None:
        """Make room for the section of a page."""

    def fetch(self, region: int, page: int, write: bool, then: Callable[[RowError | None], None]) -> None:
        """Prefetch a page."""

    def run(self, step: Callable[[], None]) -> None:
        """Call `Engine.run`, and start to perform the effects."""

    def is_settled(self) -> bool:
        """Return whether all effects have been performed."""

    def release(self, then: Callable[[], None]) -> None:
        """Perform a memory release."""

    def acquire(self, time: Time, then: Callable[[], None]) -> None:
        """Perform an acquire."""

    def send(self, node: int, message: RowRequest | RowAnswer) -> bool:
        """Send a message; return False if the link has closed."""

    def wake(self, batch: Batch, error: RowError | None) -> None:
        """End the call of a thread."""


def count_items(pieces: Pieces) -> int:
    """Return the number of items in some pieces."""
    return int(np.add.reduce(pieces["count"], dtype=np.int64))


def wait_for(start: Callable[..., None], *arguments: object) -> Steps:
    """Call ``start(*arguments, then)`` and wait for `then`.  Raise the error that it receives, if any."""
    results: list[RowError | None] = []
    start(*arguments, lambda error=None: results.append(error))
    yield lambda: results
    if results[0]:
        raise results[0]
