"""On rank 0: the objects that the other ranks have.

The catalog has an *entry* for each value that has traveled, and for each function, class and module in it
(`kinds.py`).  Entries and variables form a graph:

    entry ── links ──► the entries that its pickle refers to
    entry ── uses ───► variable ──► the entry of its value

The *members* of an entry are the mutable objects in its pickle.  In one call, each object is a member of only
one entry, and the others refer to it.  So shared objects stay shared, as in a single pickle, but an entry
that has not changed does not travel again.
"""

import dataclasses
import functools
import sys
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from dsm.worker.loops.pickles import snapshots
from dsm.worker.loops.pickles.snapshots import Snapshot
from dsm.worker.loops.process import program
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state import kinds
from dsm.worker.loops.state.kinds import Kind
from dsm.worker.loops.state.per_rank import PerRankValue

#: Drop an entry after this many calls without a use, unless it is a cache, may change, or has a name.
_UNUSED_CALLS = 100
#: Keep at most this many unused caches and changeable objects.
_MOST_LASTING = 256


@dataclasses.dataclass(slots=True, eq=False)
class Entry:
    """An object that the ranks have, or get with the current call."""

    number: int
    value: Any
    kind: Kind
    stamp: object
    #: Names the object in errors.
    label: str
    parts: list[bytearray] = dataclasses.field(default_factory=list)
    is_sent: bool = False
    #: The latest call that has reached it.
    call: int = 0
    links: list[Entry] = dataclasses.field(default_factory=list)
    uses: list[Variable] = dataclasses.field(default_factory=list)
    #: The objects that its pickle refers to, by their ids.
    foreign: dict[int, Any] = dataclasses.field(default_factory=dict)
    #: For a mutable object: its state, its members, and the reference to it and each member by their ids.
    snapshot: Snapshot | None = None
    members: list[Any] = dataclasses.field(default_factory=list)
    references: dict[int, tuple[int, int]] = dataclasses.field(default_factory=dict)
    #: If parts of it cannot be pickled: those, and the variable in which the ranks have their own.
    leaves: list[Any] = dataclasses.field(default_factory=list)
    origin: Variable | None = None
    #: For a holder: the variables that any call has reached.
    variables: dict[str, Variable] = dataclasses.field(default_factory=dict)
    #: For a holder: False if it belongs to a module, which the ranks import.
    is_of_script: bool = True

    def variable(self, name: str) -> Variable:
        """Return one of a holder's variables."""
        if (variable := self.variables.get(name)) is None:
            variable = self.variables[name] = Variable(self, name, self._label_of(name))
        return variable

    def _label_of(self, name: str) -> str:
        if self.kind is kinds.NAMESPACE:
            return repr(name if self.is_of_script else f"{self.value['__name__']}.{name}")
        if self.kind is kinds.CELL:
            return self.label
        owner = getattr(self.value, "__name__", None) or str(self.value)
        if self.kind.has_cache:
            return f"a cached result of {owner}()" if name == "results" else f"the function in {self.label}"
        return f"a default argument of {owner}()" if name.endswith("defaults__") else repr(f"{owner}.{name}")

    def clear(self) -> None:
        """Free what a dropped entry refers to."""
        self.value = self.snapshot = self.origin = None
        self.links, self.uses, self.members, self.leaves = [], [], [], []
        self.foreign, self.references, self.variables = {}, {}, {}


@dataclasses.dataclass(slots=True, eq=False)
class Variable:
    """A global variable, a cell, or an attribute of a class or function."""

    holder: Entry
    name: str
    label: str
    #: Its value in the latest call that has reached it, the value's entry, and its `messages.Value`.
    value: Any = UNBOUND
    entry: Entry | None = None
    reference: Any = None
    #: The reference that the ranks have assigned.
    sent: object = UNBOUND
    #: If each rank has its own value: the state of rank 0's.
    per_rank: PerRankValue | None = None
    #: The parts of its value that could not be pickled; see `opaque`.
    leaves: list[Any] | None = None

    def read(self) -> Any:
        """Return the value that it has now."""
        return self.holder.kind.contents(self.holder.value).get(self.name, UNBOUND)


def number_of(reference: Any) -> Any:
    """Return the number of the entry in a reference."""
    return reference[0] if type(reference) is tuple else reference


def in_order(roots: Iterable[Entry | Variable]) -> Iterator[Entry | Variable]:
    """Yield all that the roots reach.  Apart from cycles, each comes after all that it needs."""
    seen: set[object] = set()
    stack: list[tuple[Any, Iterator[Any]]] = [(None, iter(roots))]
    while stack:
        for each in stack[-1][1]:
            if each is not None and each not in seen:
                seen.add(each)
                stack.append((each, iter([each.entry] if type(each) is Variable else each.links + each.uses)))
                break
        else:
            if (done := stack.pop()[0]) is not None:
                yield done


class Catalog:
    """The entries by their numbers, and by the ids of their values."""

    def __init__(self) -> None:
        self.by_number: dict[int, Entry] = {}
        self.by_id: dict[int, Entry] = {}
        #: A call that repeats an earlier one does not count.
        self.calls = 0
        self.last_number = 0
        #: What the ranks have yet to forget: entries, and the script's variables that have held old copies.
        self.dropped: dict[int, Entry] = {}
        self.unbound: list[Variable] = []
        self.changeable = snapshots.changeable

    def allow_changes(self, value: Any) -> None:
        """See `Node.allow_changes`."""
        key = id(value)
        if key not in self.changeable:
            for entry in [each for each in self.by_number.values() if key in each.references]:
                self.drop(entry)
            try:
                self.changeable[key] = weakref.ref(value, functools.partial(self.changeable.pop, key))
            except TypeError:
                self.changeable[key] = value

    def kind_of(self, obj: Any) -> Kind | None:
        """Like `kinds.kind_of`."""
        return kinds.kind_of(obj) or (kinds.CHANGEABLE if id(obj) in self.changeable else None)

    def add(self, entry: Entry) -> None:
        """Add an entry, in place of any older one for its value."""
        if old := self.by_id.get(id(entry.value)):
            self.drop(old)
        self.by_number[entry.number] = self.by_id[id(entry.value)] = entry

    def drop(self, entry: Entry) -> None:
        """Forget an entry."""
        self.dropped[entry.number] = entry
        if self.by_number.pop(entry.number, None):
            self.by_id.pop(id(entry.value), None)

    def forget_dropped(self) -> None:
        """Record that the ranks know of the dropped entries."""
        dropped, self.dropped, self.unbound = self.dropped, {}, []
        for entry in dropped.values():
            entry.clear()
            entry.parts = []

    def sweep(self) -> None:
        """Between two calls, drop the entries that the program has deleted or no longer uses."""
        entries = self.by_number.values()
        for holder in entries:
            if holder.variables and not holder.kind.has_cache:
                self._forget_old_values(holder)
        while garbage := list(filter(_is_garbage, entries)):
            for entry in garbage:
                self.drop(entry)
                entry.clear()
        lasting = [each for each in entries if each.kind.has_cache or each.kind is kinds.CHANGEABLE]
        roots = sorted(lasting, key=lambda each: each.call)[-_MOST_LASTING:]
        roots += [each for each in entries if self.calls - each.call < _UNUSED_CALLS or _has_name(each)]
        kept = set(in_order(roots))
        for entry in [each for each in entries if each not in kept]:
            self.drop(entry)

    def _forget_old_values(self, holder: Entry) -> None:
        contents = holder.kind.contents(holder.value)
        for variable in holder.variables.values():
            if variable.value is not contents.get(variable.name, UNBOUND) and not variable.per_rank:
                is_copy = variable.entry and variable.entry.kind is kinds.COPY
                if is_copy and holder.kind is kinds.NAMESPACE and holder.is_of_script:
                    variable.sent = UNBOUND
                    self.unbound.append(variable)
                variable.value, variable.entry, variable.reference = UNBOUND, None, None


def _is_garbage(entry: Entry) -> bool:
    return sys.getrefcount(entry.value) <= 2 + bool(entry.snapshot)  # with the argument's reference


def _has_name(entry: Entry) -> bool:
    if entry.kind is kinds.NAMESPACE:
        return program.owner_of(entry.value) is not None
    return entry.kind in (kinds.CLASS, kinds.FUNCTION) and program.has_name(entry.value)
