"""Creates and searches the tables that have an entry for each page of a region.

An untouched page has 0 in every table, and a region of 1 TiB has 268 million pages.  So code must never read
or write a whole table: it visits only the `parts` that may have other entries.

A manager finds these parts with the kernel's help (`use_memory`).  Without a driver, as in the simulator,
they cover the whole table, and searches give the same results.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.runs import NO_PAGES, Pages, union

#: Parts consist of whole *zones* of this many pages, so they never split a request, a stripe or a slab.
ZONE_PAGES: Final = 4096
#: The default limit for the length of a part, which bounds temporary arrays and the time for one step.
PART_PAGES: Final = 1 << 20
#: Reading a table up to this length is faster than finding its parts.
_SHORT_PAGES: Final = 1 << 16

type Table = npt.NDArray[Any]
#: Long work, which yields a number of pages after handling them.
type Work = Iterator[int]


def _whole(table: Table) -> Runs:
    return np.array([[0, len(table)]], np.int64)


_allocate: Callable[[int, Any], Table] = np.zeros
_accessed: Callable[[Table], Runs] = _whole


def use_memory(allocate: Callable[[int, Any], Table], accessed: Callable[[Table], Runs]) -> None:
    """Set this process's ``allocate(length, dtype)``, and ``accessed(table)``, which covers all writes."""
    global _allocate, _accessed
    _allocate, _accessed = allocate, accessed


def zeros[Entry: np.generic](length: int, dtype: type[Entry]) -> npt.NDArray[Entry]:
    """Return a new table."""
    return _allocate(length, dtype)


def parts(*tables: Table, most: int = PART_PAGES) -> list[slice]:
    """Return ascending slices of at most `most` pages that cover all writes to some tables of one region."""
    pages = len(tables[0])
    if pages <= _SHORT_PAGES:
        return [slice(0, pages)]
    runs = np.concatenate([_accessed(table) for table in tables])
    lows = runs[:, 0] // ZONE_PAGES * ZONE_PAGES
    highs = np.minimum(-(-runs.sum(axis=1) // ZONE_PAGES) * ZONE_PAGES, pages)
    return [
        slice(low, min(low + most, first + count))
        for first, count in union([np.stack((lows, highs - lows), axis=1)]).tolist()
        for low in range(first, first + count, most)
    ]


def nonzero_parts(table: Table) -> Iterator[Pages]:
    """Yield the pages whose entry is not 0, one part at a time."""
    for part in parts(table):
        yield np.flatnonzero(table[part]) + part.start


def nonzero(table: Table) -> Pages:
    """Return the pages whose entry is not 0."""
    return np.concatenate([NO_PAGES, *nonzero_parts(table)])


def advance(work: Work, pages: int = PART_PAGES) -> bool:
    """Continue until about `pages` pages have been handled; return False if the work is complete."""
    for handled in work:
        pages -= handled
        if pages <= 0:
            return True
    return False
