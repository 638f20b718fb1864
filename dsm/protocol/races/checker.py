"""The checker: compares each change with the last write to the same bytes.

A change belongs to its node's open interval.  An earlier write of another node happened before it only if the
change's vector time includes that write's interval.  Changes arrive in an order that respects happens-before.
So if any two writes to a byte are concurrent, two consecutive ones are, and the last write is enough.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_NODES
from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.races.recorder import BLOCK_BYTES, CHANGE, Changes
from dsm.protocol.wire.races import Author, ChangeBatch

#: ``struct dsm_conflict``.
CONFLICT = np.dtype([*CHANGE.descr, *((name, "<u4") for name in ("earlier", "first", "last", "bytes"))])
#: Further authors lose their places.  Only a program that keeps generating code has so many.
MAX_AUTHORS = 1 << 14


class History(Protocol):
    """The last write to each byte of a region."""

    def add(
        self, changes: Changes, node: int, time: npt.NDArray[np.int64], is_addition: bool
    ) -> npt.NDArray[np.void]:
        """Record changes, and return a `CONFLICT` for each one that races with the last writes."""


class Conflict(NamedTuple):
    """The offsets of the first and last byte in which two authors race."""

    first: int
    last: int
    authors: tuple[Author, Author]


class Checker:
    """Checks this node's parts of all regions.  `dead` is the engine's set of dead nodes."""

    def __init__(self, new_history: Callable[[RegionInfo], History], dead: Collection[int]) -> None:
        self._new_history = new_history
        self._dead = dead
        self._histories: dict[int, History] = {}
        self._authors: list[Author] = []
        self._numbers: dict[Author, int] = {}

    def drop_region(self, number: int) -> None:
        """Forget the writes to a region."""
        self._histories.pop(number, None)

    def check(self, info: RegionInfo, node: int, batch: ChangeBatch) -> list[Conflict]:
        """Record the changes of a node; raise `WireError` if they are malformed."""
        changes = _decode(info, batch)
        numbers = [self._number(Author(node, places, batch.is_addition)) for places in batch.places]
        changes["author"] = np.take(numbers, changes["author"]) if len(numbers) > 1 else numbers[0]
        time = np.zeros(MAX_NODES, np.int64)
        time[: len(batch.time)] = batch.time
        for dead in self._dead:  # survivors may repeat the work that it never released
            time[dead] = np.iinfo(np.int64).max
        if info.region not in self._histories:
            self._histories[info.region] = self._new_history(info)
        found = self._histories[info.region].add(changes, node, time, batch.is_addition)
        return self._by_authors(found) if len(found) else []

    def _number(self, author: Author) -> int:
        if author not in self._numbers and len(self._authors) >= MAX_AUTHORS:
            author = Author(author.node, (), author.is_addition)
        number = self._numbers.setdefault(author, len(self._authors))
        if number == len(self._authors):
            self._authors.append(author)
        return number

    def _by_authors(self, found: npt.NDArray[np.void]) -> list[Conflict]:
        spans: dict[tuple[int, int], list[int]] = {}
        for block, author, earlier, first, last in found[
            ["block", "author", "earlier", "first", "last"]
        ].tolist():
            start = block * BLOCK_BYTES
            spans.setdefault((earlier, author), [start + first, 0])[1] = start + last
        authors = self._authors
        return [Conflict(first, last, (authors[a], authors[b])) for (a, b), (first, last) in spans.items()]


def _decode(info: RegionInfo, batch: ChangeBatch) -> Changes:
    if batch.changes and len(batch.changes) % CHANGE.itemsize == 0:
        changes = np.frombuffer(bytearray(batch.changes), CHANGE)
        if int(changes["block"].max()) * BLOCK_BYTES < info.size and changes["author"].max() < len(
            batch.places
        ):
            return changes
    raise WireError(f"malformed changes of region {info.region}")
