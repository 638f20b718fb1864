"""Notices whether the variables of some holders have been assigned.

This runs between two barriers, when the function has just flushed the processor's caches, and each step of
Python takes several times as long as usual.  A guard that is used again therefore reads all variables in C.
"""

import operator
import types
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from dsm.worker.loops.pickles import pickling
from dsm.worker.loops.process import program
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state.kinds import Kind

_call, _is = operator.call, operator.is_


class Holder(NamedTuple):
    """A holder, and the values of the variables to watch."""

    number: int
    kind: Kind
    value: Any
    before: dict[str, Any]
    #: The names of its other variables; None to ignore new ones.
    others: set[str] | None


class Guard:
    """The variables as they were before a call."""

    def __init__(self, holders: list[Holder]) -> None:
        self.holders = holders
        #: These functions must keep returning the same objects, or equal values.
        self._same: list[Callable[[], Any]] = []
        self._equal: list[Callable[[], Any]] = []
        self._objects: list[Any] | None = None
        self._values: list[Any] = []

    def assigned(self) -> list[tuple[int, str]]:
        """Return the holder's number and the name of each variable that has another value."""
        if self.is_intact():
            return []
        return [(each.number, name) for each in self.holders for name in _assigned(each)]

    def arm(self, equal: list[Callable[[], Any]]) -> bool:
        """Prepare for `is_intact`, unless a variable has been assigned.  `equal` return further values."""
        if self.assigned():
            return False
        self._same, self._equal = [], equal
        for each in self.holders:
            self._same += each.kind.readers(each.value, each.before)
            if each.others is not None:
                equal += each.kind.sizes(each.value)
        self._values = list(map(_call, equal))
        self._objects = list(map(_call, self._same))
        return True

    def is_intact(self) -> bool:
        """Return whether everything is as it was in `arm`."""
        try:
            return (
                self._objects is not None
                and self._values == list(map(_call, self._equal))
                and all(map(_is, self._objects, map(_call, self._same)))
            )
        except ValueError:  # a cell is empty
            return False


def _assigned(holder: Holder) -> Iterator[str]:
    before, after = holder.before, holder.kind.contents(holder.value)
    for name, old in before.items():
        new = after.get(name, UNBOUND)
        if not (old is new or (pickling.is_atom(old) and type(old) is type(new) and repr(old) == repr(new))):
            yield name
    if holder.others is not None:
        for name in after.keys() - before.keys() - holder.others:
            if not _is_bookkeeping(name, after[name]):
                yield name


def _is_bookkeeping(name: str, value: Any) -> bool:
    """Python adds variables for warnings, annotations and submodules."""
    return (program.is_special(name) and not name.endswith("defaults__")) or type(value) is types.ModuleType
