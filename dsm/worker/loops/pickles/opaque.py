"""Lets a variable of the program's modules travel although parts of its value cannot be pickled.

A module may open a file, a library or a connection when it is imported.  Each rank puts its own such *leaves*
into its copy of the value.
"""

from __future__ import annotations

import contextlib
import pickle
import re
import threading
import types
from typing import Any

from dsm.worker.loops.pickles import snapshots
from dsm.worker.loops.process import program

#: Takes the place of an entry's number in the reference to a leaf.
LEAF = -1
_LOCKS = {str(type(make())): make for make in (threading.Lock, threading.RLock)}
#: An object of these types is never a leaf, though it may contain one.
_TRANSPARENT = (
    dict, list, tuple, set, frozenset, BaseException, types.MethodType, types.SimpleNamespace,
    types.GeneratorType, *snapshots.DEFINITIONS,
)  # fmt: skip


def is_leaf(obj: Any) -> bool:
    """Return whether an object belongs to a library, and cannot be pickled."""
    cls = type(obj)
    if issubclass(cls, _TRANSPARENT) or cls.__module__ == "functools" or program.is_own_class(cls):
        return False
    return not snapshots.is_picklable(obj)


class _Finder(snapshots.Pickler):
    def keeps(self, obj: Any) -> bool:
        return super().keeps(obj) or is_leaf(obj)


def leaves_of(value: Any) -> list[Any]:
    """Return the leaves in a value."""
    finder = _Finder(())
    finder.dump(value)
    return [each for each in finder.kept if not issubclass(type(each), snapshots.DEFINITIONS)]


def describe(leaf: Any) -> str:
    """Return a text that is the same for the corresponding leaf of another rank."""
    if type(leaf).__module__ == "sqlite3":
        with contextlib.suppress(Exception):  # it may be closed, or belong to another thread
            return f"a connection to {leaf.execute('pragma database_list').fetchone()[2]!r}"
    return str(type(leaf)) if str(type(leaf)) in _LOCKS else re.sub(r"\b(0x)?[0-9a-f]{8,}\b", "…", repr(leaf))


def check_same(old: list[Any], new: list[Any]) -> None:
    """Raise an error if the program has replaced a leaf, which its description may not show."""
    for leaf in new:
        if describe(leaf) not in _LOCKS and not any(leaf is each for each in old):
            raise pickle.PicklingError(f"cannot pickle {describe(leaf)}")


def own_leaves(value: Any, descriptions: list[str]) -> list[Any]:
    """Return this rank's leaves for those of rank 0, given the value that the variable has here."""
    if list(map(describe, leaves := leaves_of(value))) == descriptions:
        return leaves
    for description in descriptions:
        if description not in _LOCKS:
            raise pickle.PicklingError(f"cannot pickle {description}")
    return [_LOCKS[description]() for description in descriptions]
