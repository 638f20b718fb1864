"""Builds the page table that users see, a structured array with rows from all nodes.

Long tables are requested in parts.  Callers pass the function that sends a request to a manager: a worker
uses its session, and `dsm status` uses a separate socket.
"""

import os
from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_ROWS
from dsm.errors import InternalError, UsageError
from dsm.protocol.coherence.page_table.rows import ROW, UNKNOWN, Rows, parse
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.wire.control import GetPages, PageTableRows
from dsm.protocol.wire.monitoring.status import SilentNode

COLUMNS: Final = np.dtype(
    [
        ("node", "i2"),
        ("page", "i8"),
        ("address", "u8"),
        ("size", "i4"),
        ("home", "i2"),
        ("owner", "i2"),
        ("permissions", "U3"),
        ("model", "U10"),
        ("state", "U12"),
        ("faults_read", "u4"),
        ("faults_write", "u4"),
        ("dirty", "?"),
        ("version", "u4"),
        ("copyset", "i2"),
        ("lease", "f8"),
    ]
)
#: Sends a request, and returns the answer and the descriptor of a file that contains the rows.  The caller
#: must close the descriptor.
type Ask = Callable[[GetPages], tuple[PageTableRows, int]]

_PERMISSIONS = np.array(["---", "r--", "rw-"])
_STATES = np.array([state.name for state in State])
_COPIED: Final = ("faults_read", "faults_write", "version")

assert all(len(state.name) <= 12 for state in State)


def describe(ask: Ask, key: str | int) -> PageTableRows:
    """Ask the manager to describe the region with that name or number and to list the live nodes."""
    answer, descriptor = ask(GetPages(key, 0, 0))
    os.close(descriptor)
    return answer


def gather(
    ask: Ask, region: int, page: int, count: int, nodes: Sequence[int], *, only_directory: bool = False
) -> tuple[npt.NDArray[Any], list[SilentNode]]:
    """Return the rows of a range of pages, and the nodes that did not answer.

    The rows are sorted by page and then by node.  If a node does not answer a request, later requests leave
    it out.  With `only_directory`, a page has only the row of the node that `home_of` reports.
    """
    parts: list[npt.NDArray[Any]] = [np.empty(0, COLUMNS)]
    silent: list[SilentNode] = []
    left = tuple(nodes)
    end = page + count
    while page < end and left:
        pages = min(end - page, max(1, MAX_ROWS // len(left)))
        answer, descriptor = ask(GetPages(region, page, pages, left))
        try:
            part = assemble(answer, _read(descriptor, answer))
            parts.append(part[part["home"] == part["node"]] if only_directory else part)
        finally:
            os.close(descriptor)
        silent += answer.silent
        quiet = {each.node for each in answer.silent}
        left = tuple(node for node in left if node not in quiet)
        page += pages
    return parts[1] if len(parts) == 2 else np.concatenate(parts), silent


def _read(descriptor: int, answer: PageTableRows) -> Rows:
    """Return the rows of an answer, with shape (nodes, pages)."""
    total = len(answer.nodes) * answer.count
    rows = parse(os.pread(descriptor, total * ROW.itemsize + 1, 0), total)
    if rows is None:
        raise InternalError(
            f"invalid page table from the manager: expected {total} valid rows for {answer.count} pages"
        )
    return rows.reshape(len(answer.nodes), answer.count)


def assemble(answer: PageTableRows, rows: Rows) -> npt.NDArray[Any]:
    """Convert `rows`, which has the shape (nodes, pages), to a table that is sorted by page and then by node.

    Only a page's directory knows the columns ``home``, ``owner`` and ``copyset``.  They are copied from its
    row to the rows of the other nodes.
    """
    nodes = np.array(answer.nodes, np.int16)
    table = np.empty((answer.count, len(nodes)), COLUMNS)
    if not table.size:
        return table.reshape(0)
    page = np.arange(answer.page, answer.page + answer.count)[:, None]
    table["node"] = nodes
    table["page"] = page
    table["address"] = answer.address + page * answer.page_size
    table["size"] = answer.page_size
    table["model"] = answer.consistency
    table["permissions"] = _PERMISSIONS[rows["level"].T]
    table["state"] = _STATES[rows["state"].T]
    table["dirty"] = rows["dirty"].T
    table["lease"] = np.where(rows["expiry"] == UNKNOWN, np.nan, rows["expiry"] / 1e9).T
    for name in _COPIED:
        table[name] = rows[name].T
    decides = rows["home"] == nodes[:, None]
    known, which = decides.any(axis=0), decides.argmax(axis=0)
    every = np.arange(answer.count)
    for name in ("owner", "copyset"):
        table[name] = np.where(known, rows[name][which, every], rows[name].max(axis=0))[:, None]
    table["home"] = np.where(known, nodes[which], rows["home"]).T
    if answer.consistency == "release":  # this column then shows the owner
        table["home"] = np.where(table["owner"] >= 0, table["owner"], table["home"])
    return table.reshape(-1)


def chosen(nodes: object, here: int, live: Sequence[int]) -> tuple[int, ...]:
    """Return the nodes that are selected by the argument `nodes` of `Node.page_table`.

    Raises
    ------
    UsageError
        The argument is not ``"all"``, ``"here"`` or the number of a live node.
    """
    if isinstance(nodes, str) and nodes in ("all", "here"):
        return tuple(live) if nodes == "all" else (here,)
    if not isinstance(nodes, (int, np.integer)) or isinstance(nodes, bool) or nodes not in live:
        raise UsageError(f'nodes is {nodes!r}. Pass "all", "here" or one of the live nodes {tuple(live)}')
    return (int(nodes),)
