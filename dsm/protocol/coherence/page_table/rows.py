"""The rows of the page table that users see (`dsm pages`).  Each row is one node's view of a page.

This module defines the format in which nodes send rows: packed and little-endian, so it is the same on every
machine.  A consistency model calls `rows_of`, then fills in the columns that depend on the model.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_NODES
from dsm.protocol.coherence.page_table.states import READABLE, WRITABLE, State
from dsm.protocol.coherence.page_table.table import PageTable

#: An owner, home, copyset or expiry that does not exist or that this node does not know.
UNKNOWN: Final = -1
#: Owner of a page that was lost with its last owner.
LOST_OWNER: Final = -2

ROW: Final = np.dtype(
    [
        #: Nanoseconds until this node's copy expires; `UNKNOWN` if it does not expire.
        ("expiry", "<i8"),
        #: Number of times this node received the page or write access to it, or sent or stored a diff.
        ("version", "<u4"),
        #: Faults of this node's workers that reached its manager.
        ("faults_read", "<u4"),
        ("faults_write", "<u4"),
        #: The page's directory node, as far as this node knows.
        ("home", "<i2"),
        #: Known only to the directory: the node that has the writable copy or last had it, and the number of
        #: nodes with copies.
        ("owner", "<i2"),
        ("copyset", "<i2"),
        ("state", "<u1"),
        #: Access that workers of this node may have, a `Level`.
        ("level", "<u1"),
        #: 1 if this node may have written bytes that no other node has.
        ("dirty", "<u1"),
    ]
)
assert ROW.itemsize == 29
#: An array of `ROW`.
type Rows = npt.NDArray[Any]

_LEVELS = np.array([2 if s in WRITABLE else 1 if s in READABLE else 0 for s in map(int, State)], np.uint8)
_DIRTY = np.array([s in WRITABLE or s == State.DOWNGRADING for s in State], np.uint8)
#: Minimum and maximum value that another node may send.
_BOUNDS: Final = {
    "expiry": (UNKNOWN, 1 << 62),
    "home": (UNKNOWN, MAX_NODES - 1),
    "owner": (LOST_OWNER, MAX_NODES - 1),
    "copyset": (UNKNOWN, MAX_NODES),
    "state": (0, max(State)),
    "level": (0, 2),
    "dirty": (0, 1),
}


def rows_of(table: PageTable, page: int, count: int) -> Rows:
    """Return the rows of a range of pages, leaving home, owner, copyset and expiry `UNKNOWN`."""
    rows = np.zeros(count, ROW)
    states = table.states[page : page + count]
    rows["state"] = states
    rows["level"] = _LEVELS[states]
    rows["dirty"] = _DIRTY[states]
    rows["version"] = table.versions.read(page, count)
    rows["faults_read"] = table.faults_read.read(page, count)
    rows["faults_write"] = table.faults_write.read(page, count)
    for name in ("expiry", "home", "owner", "copyset"):
        rows[name] = UNKNOWN
    return rows


def parse(data: bytes, count: int) -> Rows | None:
    """Return the rows of `count` pages that another node sent; None if they are malformed."""
    if len(data) != count * ROW.itemsize:
        return None
    rows = np.frombuffer(data, ROW)
    if not count:
        return rows
    for name, (low, high) in _BOUNDS.items():
        values = rows[name]
        if values.min() < low or values.max() > high:
            return None
    return rows
