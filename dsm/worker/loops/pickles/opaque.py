"""Variables of the program's modules whose values stay on each rank, in whole or in part.

A module may open a file, a library or a connection when it is imported.  Such a *leaf* cannot be pickled, so
each rank puts its own leaves into its copy of the value.  A function may also have set the whole variable on
each rank; rank 0 then only watches for a change by the serial part.
"""

from __future__ import annotations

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


class OwnValue:
    """The state of rank 0's value in a variable that each rank has set."""

    def __init__(self, value: Any) -> None:
        self._value, self._snapshot = value, _snapshot_of(value)

    @property
    def definitions(self) -> list[Any]:
        """The functions and classes in the value, whose variables the ranks need."""
        return self._snapshot.kept if self._snapshot else []

    def is_current(self, value: Any) -> bool:
        """Return whether the variable has kept its value and that value's state, apart from caches."""
        return value is self._value and not (self._snapshot and self._snapshot.has_changed())

    def renew(self, value: Any) -> None:
        """Accept the changes of a call."""
        if not (value is self._value and self._snapshot and self._snapshot.is_current()):
            self._value, self._snapshot = value, _snapshot_of(value)


def _snapshot_of(value: Any) -> snapshots.Snapshot | None:
    try:
        leaves = [] if snapshots.is_picklable(value) else leaves_of(value)
        return snapshots.Snapshot(value, {id(each): each for each in leaves})
    except Exception:  # only a new value can be noticed
        return None
