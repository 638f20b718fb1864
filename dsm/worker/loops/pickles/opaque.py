"""Lets a variable of the program's modules travel although parts of its value cannot be pickled.

A module may open a file, a library or a connection when it is imported.  Each rank puts its own such *leaves*
into its copy of the value.
"""

import contextlib
import ctypes
import io
import pickle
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
    """Return a text that tells whether another rank's leaf is the same, or raise `PicklingError`."""
    cls = type(leaf)
    package = cls.__module__.partition(".")[0]
    if str(cls) in _LOCKS or (package in ("threading", "concurrent") and cls is not threading.local):
        return str(cls)
    if isinstance(leaf, ctypes.CDLL):
        return f"the library {leaf._name!r}"
    if package == "sqlite3" and (path := leaf.execute("pragma database_list").fetchone()[2]):
        return f"a connection to {path!r}"
    if isinstance(leaf, io.IOBase):
        mode = getattr(leaf, "mode", "w")[0]
        if mode in "ra":  # otherwise, the ranks would overwrite each other's data
            return f"{leaf!r} at byte {leaf.tell()}" if mode == "r" else repr(leaf)
    elif "0x" not in repr(leaf):
        return repr(leaf)
    raise pickle.PicklingError(f"cannot pickle {leaf!r}")


def check_same(old: list[Any], new: list[Any]) -> None:
    """Raise an error if a leaf has no description, or if the program has replaced it."""
    for leaf in new:
        if describe(leaf) not in _LOCKS and not any(leaf is each for each in old):
            raise pickle.PicklingError(f"cannot pickle {describe(leaf)}")


def own_leaves(value: Any, descriptions: list[str]) -> list[Any]:
    """Return this rank's leaves for those of rank 0, given the value that the variable has here."""
    with contextlib.suppress(pickle.PicklingError):
        if list(map(describe, leaves := leaves_of(value))) == descriptions:
            return leaves
    for description in descriptions:
        if description not in _LOCKS:
            raise pickle.PicklingError(f"cannot pickle {description}")
    return [_LOCKS[description]() for description in descriptions]
