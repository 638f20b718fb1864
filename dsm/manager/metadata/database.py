"""The tables of a metadata store, in an SQLite database in memory."""

import sqlite3
from typing import Self

# AUTOINCREMENT never reuses the number of a deleted row.
_SCHEMA = """
CREATE TABLE cluster (epoch INTEGER NOT NULL, next_node INTEGER NOT NULL);
INSERT INTO cluster VALUES (0, 0);
CREATE TABLE members (
    node INTEGER PRIMARY KEY, address TEXT NOT NULL, epoch INTEGER NOT NULL, host TEXT, joined INTEGER
);
CREATE TABLE regions (
    number INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, options BLOB NOT NULL,
    address INTEGER NOT NULL, members BLOB NOT NULL, ready INTEGER NOT NULL,
    heap INTEGER, size INTEGER NOT NULL, node INTEGER, arena INTEGER NOT NULL,
    packable TEXT -- the consistency of a region that could be packed
);
CREATE INDEX arenas_regions ON regions (arena, packable);
CREATE TABLE retired (
    number INTEGER PRIMARY KEY, address INTEGER NOT NULL, size INTEGER NOT NULL, arena INTEGER NOT NULL
);
CREATE INDEX heaps_regions ON regions (heap);
CREATE TABLE heaps (
    number INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE NOT NULL, options BLOB NOT NULL
);
CREATE TABLE sync (
    number INTEGER PRIMARY KEY, kind TEXT NOT NULL, name TEXT NOT NULL,
    home INTEGER NOT NULL, value INTEGER NOT NULL, bounded INTEGER NOT NULL, UNIQUE (kind, name)
);
CREATE TABLE sync_counts (is_cyclic INTEGER PRIMARY KEY, count INTEGER NOT NULL);
CREATE TABLE ranks (rank INTEGER PRIMARY KEY);
"""


class Database(sqlite3.Connection):
    """A new database with empty tables."""

    def __init__(self) -> None:
        super().__init__(":memory:", isolation_level=None)
        self.executescript(_SCHEMA)

    def transaction(self) -> Self:
        """Begin a transaction.  A `with` statement on the result commits it, or rolls back on an error."""
        self.execute("BEGIN IMMEDIATE")
        return self

    def number(self, query: str, *values: str | int) -> int:
        """Return the one number that a query selects."""
        value = self.execute(query, values).fetchone()[0]
        assert isinstance(value, int)
        return value

    def select(self, source: str, condition: str, values: tuple[str | int, ...]) -> sqlite3.Cursor:
        """Return the rows that meet a condition, in the order of their numbers."""
        return self.execute(f"SELECT {source} WHERE {condition} ORDER BY number", values)


def fitting(key: str | int) -> str | int:
    """Return `key`, or 0 if it is a number that SQLite would reject.  0 matches no row."""
    return 0 if isinstance(key, int) and not 0 < key < 1 << 63 else key


def inserted(cursor: sqlite3.Cursor) -> int:
    """Return the number of the row that a statement has inserted."""
    number = cursor.lastrowid
    assert number is not None
    return number
