"""An in-memory SQLite database with the tables of a cluster, for read-only queries.

A query can be any SQL text, so the database forbids everything but reading: SQLite cannot open, attach or
write a file, load an extension or change a table, and its time and memory are limited.

`PageRows` stores page tables, which have millions of rows that are mostly alike.  The columns that all pages
of a region share are stored once.  Each distinct combination of the other columns is also stored once, and a
page's row only refers to these two records.  This makes filling the table three times as fast.  The view
``pages`` joins the parts.
"""

import signal
import sqlite3
import textwrap
import time
from collections.abc import Iterable, Sequence
from types import FrameType
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from dsm.cli.sql.schema import PAGES, Table
from dsm.errors import DSMError
from dsm.protocol.wire.control import PageTableRows
from dsm.worker.arrays.page_table import COLUMNS

#: Number of SQLite instructions between checks of the deadline.  They take well under a millisecond.
_CHECK_EVERY: Final = 5000
#: Limits in bytes on the size of one value and on SQLite's total memory.
_VALUE_BYTES: Final = 16 << 20
_HEAP_BYTES: Final = 4 << 30
_READING: Final = frozenset(
    {sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_FUNCTION, sqlite3.SQLITE_RECURSIVE}
)
#: Columns of ``pages`` that all pages of a region share, and columns that vary by page.  The stored
#: ``address`` is that of the region's first page.
_REGION: Final = ("region", "name", "address", "size", "model")
_STATE: Final = tuple(name for name in COLUMNS.names or () if name not in (*_REGION, "node", "page"))


class QueryError(DSMError):
    """The query is invalid or forbidden, or it needs too much time or memory."""


class Database:
    """The tables of a cluster, empty at first.

    Parameters
    ----------
    tables
        The tables to create.
    kinds
        Kinds of synchronization objects: each gets a view ``<kind>s`` of the table ``objects``.
    """

    def __init__(self, tables: Sequence[Table], kinds: Sequence[str] = ()) -> None:
        self._sqlite = sqlite3.connect(":memory:", isolation_level=None)
        self._sqlite.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _VALUE_BYTES)
        self._sqlite.execute("PRAGMA temp_store = MEMORY")
        self._sqlite.execute(f"PRAGMA hard_heap_limit = {_HEAP_BYTES}")
        #: The table ``pages``.
        self.pages = PageRows(self._sqlite)
        for table in tables:
            if table is PAGES:
                continue
            columns = ", ".join(f'"{name}" {kind}' for name, kind in table.columns)
            self._sqlite.execute(f'CREATE TABLE "{table.name}" ({columns})')
        for kind in kinds:
            self._sqlite.execute(f"CREATE VIEW \"{kind}s\" AS SELECT * FROM objects WHERE kind = '{kind}'")
        self._tables = {table.name: table for table in tables}
        self._kinds = kinds
        #: Tables read by the query that `tables_of` is compiling; None at other times.
        self._read: set[str] | None = None
        self._deadline = float("inf")
        self._interrupted = False

    def close(self) -> None:
        """Free the memory."""
        self._sqlite.close()

    def fill(self, name: str, rows: Iterable[Sequence[Any]]) -> None:
        """Add rows to a table."""
        count = len(self._tables[name].columns)
        self._sqlite.execute("BEGIN")
        self._sqlite.executemany(f'INSERT INTO "{name}" VALUES ({", ".join("?" * count)})', rows)
        self._sqlite.execute("COMMIT")

    def tables_of(self, question: str) -> set[str]:
        """Return the names of the tables that a query reads, without running the query.

        Raises
        ------
        QueryError
            The query is invalid or forbidden.
        """
        if not question.strip():
            raise QueryError("the query is empty: write a SELECT")
        explains = question.lstrip().lower().startswith("explain")
        self._read = set()
        try:
            self.ask(question if explains else f"EXPLAIN {question}", 0, 5.0)
            return self._read
        finally:
            self._read = None

    def ask(
        self, question: str, limit: int, timeout_s: float
    ) -> tuple[list[str], list[tuple[Any, ...]], bool]:
        """Run a query.

        Parameters
        ----------
        question
            A SELECT.
        limit
            Maximum number of rows to return; 0 means no limit.
        timeout_s
            Stop after this many seconds.

        Returns
        -------
        names, rows, more
            Names of the columns, the rows, and whether there are more rows than `limit`.

        Raises
        ------
        QueryError
            The query is invalid or forbidden, or it needs too much time or memory.
        KeyboardInterrupt
            The user pressed Ctrl-C.
        """
        self._deadline = time.monotonic() + timeout_s
        self._interrupted = False
        previous = signal.signal(signal.SIGINT, self._interrupt)
        self._sqlite.set_authorizer(self._authorize)
        self._sqlite.set_progress_handler(self._must_stop, _CHECK_EVERY)
        try:
            cursor = self._sqlite.execute(question)
            names = [column[0] for column in cursor.description or ()]
            rows = cursor.fetchmany(limit) if limit else cursor.fetchall()
            more = bool(limit) and cursor.fetchone() is not None
            cursor.close()
            if self._interrupted:
                raise KeyboardInterrupt
            return names, rows, more
        except MemoryError:
            raise QueryError("the query needs too much memory: select fewer rows or columns") from None
        except (sqlite3.Error, sqlite3.Warning, UnicodeError, OverflowError) as error:
            if self._interrupted:
                raise KeyboardInterrupt from None
            raise QueryError(self._explain(str(error), timeout_s)) from None
        finally:
            self._sqlite.set_progress_handler(None, 0)
            self._sqlite.set_authorizer(None)
            signal.signal(signal.SIGINT, previous)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        # An exception raised here could be lost: SQLite calls back into Python and ignores exceptions.
        self._interrupted = True

    def _must_stop(self) -> bool:
        return self._interrupted or time.monotonic() > self._deadline

    def _authorize(self, action: int, first: str | None, second: str | None, *_: str | None) -> int:
        if action not in _READING or (action == sqlite3.SQLITE_FUNCTION and second == "load_extension"):
            return sqlite3.SQLITE_DENY
        if action == sqlite3.SQLITE_READ and self._read is not None and first is not None:
            self._read.add(PAGES.name if first in PageRows.TABLES else first)
        return sqlite3.SQLITE_OK

    def _explain(self, error: str, timeout_s: float) -> str:
        if error == "interrupted":
            return f"no answer within {timeout_s:g} s: simplify the query, or use a longer --timeout"
        if "not authorized" in error or "authorization denied" in error or "prohibited" in error:
            return "the query may only read: write one SELECT or EXPLAIN"
        if "one statement at a time" in error:
            return "there is more than one statement: write one SELECT"
        if "no such" in error:
            return f"{error}. The tables are\n\n{describe(list(self._tables.values()), self._kinds)}"
        return error


class PageRows:
    """The table ``pages`` of a database."""

    #: The tables behind the view: regions, distinct combinations of the other columns, and rows.
    TABLES: Final = ("page_region", "page_state", "page_row")

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        #: Maps each combination of column values, as bytes, to its number in ``page_state``.
        self._numbers: dict[bytes, int] = {}
        self._state_type = np.dtype([(name, COLUMNS[name]) for name in _STATE])
        kinds = dict(PAGES.columns)
        region = ", ".join(f'"{name}" {kinds[name]}' for name in _REGION[1:])
        state = ", ".join(f'"{name}" {kinds[name]}' for name in _STATE)
        database.execute(f"CREATE TABLE page_region (region INTEGER PRIMARY KEY, {region})")
        database.execute(f"CREATE TABLE page_state (number INTEGER PRIMARY KEY, {state})")
        database.execute("CREATE TABLE page_row (region INTEGER, page INTEGER, node INTEGER, state INTEGER)")
        sources = {
            **{name: f'r."{name}"' for name in _REGION},
            **{name: f's."{name}"' for name in _STATE},
            **{name: f'p."{name}"' for name in ("node", "page")},
            "address": "r.address + p.page * r.size",
            "faults": "s.faults_read + s.faults_write",
        }
        columns = ", ".join(f'{sources[name]} AS "{name}"' for name in PAGES.names)
        # CROSS JOIN keeps SQLite from reordering the joins.
        database.execute(
            f"CREATE VIEW pages AS SELECT {columns} FROM page_row p "
            "CROSS JOIN page_state s ON s.number = p.state CROSS JOIN page_region r ON r.region = p.region"
        )

    def add(self, region: PageTableRows, table: npt.NDArray[Any]) -> None:
        """Add the page table rows for a range of pages in a region.

        Parameters
        ----------
        region
            The description of the region.
        table
            Rows with the columns of `dsm.worker.arrays.page_table.COLUMNS`.
        """
        database = self._database
        database.execute("BEGIN")
        about = (region.region, region.name, region.address, region.page_size, region.consistency)
        database.execute("INSERT OR IGNORE INTO page_region VALUES (?, ?, ?, ?, ?)", about)
        for node in np.unique(table["node"]).tolist():
            part = table[table["node"] == node]
            rows = zip(part["page"].tolist(), self._state_numbers(part), strict=True)
            database.executemany(f"INSERT INTO page_row VALUES ({region.region}, ?, {node}, ?)", rows)
        database.execute("COMMIT")

    def _state_numbers(self, part: npt.NDArray[Any]) -> list[int]:
        """Return the ``page_state`` number for each row.  Adjacent rows usually share a number."""
        states = np.zeros(len(part), self._state_type)  # zeros: padding between columns is compared too
        for name in _STATE:
            states[name] = part[name]
        raw = states.view(np.uint8).reshape(len(states), -1)
        starts = np.flatnonzero(np.concatenate(([True], (raw[1:] != raw[:-1]).any(axis=1))))
        counts = np.diff(starts, append=len(states))
        repeated: list[int] = np.repeat(self._store(states[starts]), counts).tolist()
        return repeated

    def _store(self, states: npt.NDArray[Any]) -> list[int]:
        """Store any new `states`; return the ``page_state`` number of every state."""
        size, data = states.itemsize, states.tobytes()
        numbers, new = [], []
        for index in range(len(states)):
            key = data[index * size : (index + 1) * size]
            number = self._numbers.get(key)
            if number is None:
                number = self._numbers[key] = len(self._numbers)
                new.append(index)
            numbers.append(number)
        first = len(self._numbers) - len(new)
        marks = ", ".join("?" * len(_STATE))
        rows = ((number, *row) for number, row in enumerate(states[new].tolist(), first))
        self._database.executemany(f"INSERT INTO page_state VALUES (?, {marks})", rows)
        return numbers


def describe(tables: Sequence[Table], kinds: Sequence[str]) -> str:
    """Return a readable list of all tables and their columns."""
    blocks = [f"{table.name}: a row is {table.about}\n{_wrapped(table.names)}" for table in tables]
    if kinds:
        names = _wrapped(f"{kind}s" for kind in kinds)
        blocks.append(f"one table for each kind of object, with the columns of objects:\n{names}")
    return "\n".join(blocks)


def _wrapped(words: Iterable[str]) -> str:
    return textwrap.fill(", ".join(words), 100, initial_indent="    ", subsequent_indent="    ")
