"""Finds or creates the entry of each value in one call, and pickles those that are new or have changed."""

import contextlib
import sys
import types
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.errors import DSMError, UsageError
from dsm.worker.loops.pickles import opaque, pickling, snapshots
from dsm.worker.loops.process import program
from dsm.worker.loops.state import kinds
from dsm.worker.loops.state.catalog import Catalog, Entry, Variable, number_of
from dsm.worker.loops.state.kinds import Kind

REBUILD = "Create it inside the function, or in a helper function that has @functools.cache"
_IMMUTABLE = {
    tuple, frozenset, str, bytes, property, classmethod, staticmethod, slice, types.MethodType,
    types.BuiltinFunctionType, types.ModuleType, types.EllipsisType, np.ufunc, type(np.sum),
}  # fmt: skip


@contextlib.contextmanager
def sending(label: str) -> Iterator[None]:
    """Name a value in the error of its pickle."""
    try:
        yield
    except DSMError:
        raise
    except Exception as error:
        raise UsageError(f"cannot send {label} to the other ranks: {error}. {REBUILD}") from error


def is_mutable(obj: Any) -> bool:
    """Return whether an object without an entry of its own is a member."""
    cls = type(obj)
    if cls is types.FunctionType:
        return not program.has_name(obj) or program.is_own(program.module_of(obj))
    is_immutable = cls in _IMMUTABLE or issubclass(cls, type | np.dtype | np.number | np.bool_)
    return not (is_immutable or pickling.is_singleton(obj))


class Packer:
    """The entries that one call has reached."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        #: In the order of their arrival, each with its `Kind.contents` at that time.
        self.entries: dict[Entry, dict[str, Any]] = {}
        #: The reference to each copy and member, by its id.
        self.members: dict[int, tuple[int, int]] = {}
        #: The holders whose variables have yet to be reached; a namespace only if it is used as a whole.
        self.pending: list[Entry] = []
        self._in_progress: set[int] = set()

    def reference(self, value: Any, label: str, origin: Variable | None = None) -> Any:
        """Reach a value, and return its `messages.Value`.  `origin` is its variable, if it has one."""
        if pickling.is_atom(value):
            return pickling.pickled_atom(value)
        return self.members.get(id(value)) or self._linked(self.entry(value, None, label, origin))

    def inner_reference(self, obj: Any, label: str, outer: Entry | None = None) -> pickling.Reference | None:
        """Reach an object inside a pickle and return its reference, unless it belongs in that pickle."""
        key = id(obj)
        if member := self.members.get(key):
            return member
        entry = self.catalog.by_id.get(key)
        kind = entry.kind if entry and entry.kind is not kinds.COPY else self.catalog.kind_of(obj)
        if kind is None or (key in self._in_progress and entry not in self.entries):
            return None
        return self._linked(self.entry(obj, kind, label), outer)

    def _linked(self, entry: Entry, outer: Entry | None = None) -> int:
        """Code that gets a module or a namespace as a value may use all of its variables."""
        is_globals = outer and outer.kind is kinds.FUNCTION and outer.value.__globals__ is entry.value
        if entry.kind in (kinds.MODULE, kinds.NAMESPACE) and not is_globals:
            self.pending.append(entry)
        return entry.number

    def entry(self, value: Any, kind: Kind | None, label: str, origin: Variable | None = None) -> Entry:
        """Reach a value that is no member, and return its entry."""
        entry = self.catalog.by_id.get(id(value))
        if entry is None or not (entry in self.entries or self._confirm(entry)):
            with sending(label):
                entry = self._define(
                    value, kind or self.catalog.kind_of(value) or _kind_in(origin), label, origin
                )
        elif entry.snapshot:
            entry.label = label
        return entry

    def namespace(self, variables: dict[str, Any]) -> Entry:
        """Reach the global variables of a function or module."""
        is_known = id(variables) in self.catalog.by_id
        return self.entry(variables, kinds.NAMESPACE if is_known else kinds.of_globals(variables), "a module")

    def _confirm(self, entry: Entry) -> bool:
        """Reach an entry if the ranks' copy is still right."""
        if entry.stamp is not None and entry.kind.stamp(entry.value) != entry.stamp:
            return False
        if entry.snapshot and not (
            self.members.keys().isdisjoint(entry.references.keys()) and entry.snapshot.is_current()
        ):
            return False
        for link in entry.links:
            if link not in self.entries and not (
                link.number in self.catalog.by_number and self._confirm(link)
            ):
                return False
            self._linked(link, entry)
        self._reach(entry)
        return True

    def _reach(self, entry: Entry) -> None:
        entry.call, entry.uses = self.catalog.calls, []
        self.entries[entry] = entry.kind.contents(entry.value)
        if entry.kind is kinds.COPY:
            self.members.update(entry.references)
        elif entry.kind.is_holder and not entry.kind.is_named_by_code:
            self.pending.append(entry)

    def _define(self, value: Any, kind: Kind, label: str, origin: Variable | None) -> Entry:
        self.catalog.last_number += 1
        entry = Entry(self.catalog.last_number, value, kind, kind.stamp(value), label)
        if kind is kinds.FUNCTION:
            entry.is_of_script = self.namespace(value.__globals__).is_of_script
        elif module := kind.module_name(value):
            entry.is_of_script = module == "__main__" or module not in sys.modules
        try:
            self._pickle(entry)
        except Exception:
            if not origin or origin.holder.is_of_script or kind.is_holder:
                raise
            entry.leaves, entry.origin = opaque.leaves_of(value), origin
            opaque.check_same(origin.leaves or entry.leaves, entry.leaves)
            origin.leaves = entry.leaves
            self._pickle(entry)
        # Pickling a dict makes it a namespace if one of its functions has it as its globals.
        if (inner := self.catalog.by_id.get(id(value))) in self.entries:
            return inner
        self.catalog.add(entry)
        self._reach(entry)
        return entry

    def _pickle(self, entry: Entry) -> None:
        value, may_change = entry.value, entry.kind in (kinds.COPY, kinds.CHANGEABLE)
        links: dict[Entry, None] = {}
        foreign, members = {id(leaf): leaf for leaf in entry.leaves}, list[Any]()
        seen: dict[int, Any] = {id(leaf): (opaque.LEAF, at) for at, leaf in enumerate(entry.leaves)}
        seen = {id(value): None, id(members): None} | seen

        def refer(obj: Any) -> Any:
            key = id(obj)
            if key in seen:
                return seen[key]
            if (reference := self.inner_reference(obj, entry.label, entry)) is not None:
                links[self.catalog.by_number[number_of(reference)]] = None
                seen[key], foreign[key] = reference, obj
            elif may_change and is_mutable(obj):
                seen[key] = None
                members.append(obj)
            return reference

        pickler, count = pickling.Pickler(refer), len(self.entries)
        self._in_progress.add(id(value))
        try:
            with pickling.without_collections():
                pickler.dump(entry.kind.skeleton(value))
                pickler.dump(members)
        except Exception:
            self._retreat(count)
            raise
        finally:
            self._in_progress.discard(id(value))
        entry.parts = list(map(snapshots.stored, pickler.parts()))
        entry.links, entry.foreign = list(links), foreign
        if may_change and (members or is_mutable(value)):
            entry.snapshot, entry.members = snapshots.Snapshot(value, foreign, members), members
            entry.references = {id(each): (entry.number, at) for at, each in enumerate([value, *members])}

    def _retreat(self, count: int) -> None:
        """Leave out of the call what only a failed pickle has reached."""
        while len(self.entries) > count:
            for key in self.entries.popitem()[0].references:
                self.members.pop(key, None)
        self.pending = [each for each in self.pending if each in self.entries]


def _kind_in(origin: Variable | None) -> Kind:
    """Comparing the fields of a dataclass in each call would take longer than the rest."""
    is_metadata = origin and origin.holder.kind is kinds.CLASS and program.is_special(origin.name)
    return kinds.FIXED if is_metadata else kinds.COPY
