"""On rank 0: finds all that a parallel call can reach, and pickles what the other ranks do not have yet.

The catalog has an *entry* for each value that has traveled, and for each function, class and module in it
(`kinds.py`).  A call begins with its function and arguments, and follows two kinds of edges:

    entry ── links ──► the entries that its pickle refers to
    entry ── uses ───► variable ──► the entry of its value

The *members* of an entry are the mutable objects in its pickle.  In one call, each object is a member of only
one entry, and the others refer to it.  So shared objects stay shared, as in a single pickle, but an entry
that has not changed does not travel again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib.util
import sys
import types
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from dsm.errors import DSMError, UsageError
from dsm.worker.loops import caches, kinds, opaque, pickling, program, snapshots
from dsm.worker.loops.kinds import UNBOUND, Kind
from dsm.worker.loops.program import Path
from dsm.worker.loops.snapshots import Snapshot

_IMMUTABLE = {
    tuple, frozenset, str, bytes, range, slice, property, classmethod, staticmethod, types.MethodType,
    types.BuiltinFunctionType, types.ModuleType, np.ufunc, type(np.sum), types.EllipsisType,
}  # fmt: skip
#: A call needs only those of their variables that its code names.
_NAMED_BY_CODE = kinds.CELL, kinds.NAMESPACE, kinds.MODULE
_WHOLE: set[Path] = {()}
#: These look up variables by names that are in strings.  The second ones, in pandas and numexpr.
_EVALUATING, _QUERYING = {"eval", "exec", "globals"}, {"query", "eval", "evaluate"}
_OF_NOTEBOOKS = {"In", "Out", "get_ipython", "exit", "quit"}
#: The catalog forgets an entry that so many calls have not used, unless it lasts.
_UNUSED_CALLS = 100
#: So many caches, and objects that may change, last without being used.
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
    #: For a mutable object: its state, its members, and the reference to each by its id.
    snapshot: Snapshot | None = None
    members: list[Any] = dataclasses.field(default_factory=list)
    references: dict[int, tuple[int, int]] = dataclasses.field(default_factory=dict)
    #: If parts of it cannot be pickled: those, and the variable in which the ranks have their own.
    leaves: list[Any] = dataclasses.field(default_factory=list)
    origin: Variable | None = None
    #: For a holder: its variables, and their values before the current call.
    variables: dict[str, Variable] = dataclasses.field(default_factory=dict)
    contents: dict[str, Any] = dataclasses.field(default_factory=dict)
    #: For a holder: False if it belongs to a module, which the ranks import.
    is_of_script: bool = True
    #: For a module: the latest call that may use any of its variables.
    whole_call: int = 0
    #: For a function: the variables that its code names.
    usage: program.Usage | None = None
    named: list[tuple[Variable, set[Path]]] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(slots=True, eq=False)
class Variable:
    """A global variable, a cell, or an attribute of a class or function."""

    holder: Entry
    name: str
    label: str
    call: int = 0
    value: Any = UNBOUND
    #: The value's entry, and how a message names it: a reference, the pickle of an atom, or None if unbound.
    entry: Entry | None = None
    reference: Any = None
    #: What the ranks have been told.
    sent: object = UNBOUND
    #: Why the value cannot travel, if it cannot.
    error: UsageError | None = None
    #: The latest calls that surely need it, whose code assigns it, and whose script reads it through a module.
    needed: int = 0
    assigned: int = 0
    read_by_script: int = 0
    is_changeable: bool = False
    #: If each rank has its own value: the state of rank 0's.
    own: opaque.OwnValue | None = None

    def read(self) -> Any:
        """Return the value that it has now."""
        return self.holder.kind.contents(self.holder.value).get(self.name, UNBOUND)


@contextlib.contextmanager
def sending(label: str) -> Iterator[None]:
    """Name a value in the error of its pickle."""
    try:
        yield
    except DSMError:
        raise
    except Exception as error:
        raise UsageError(
            f"cannot send {label} to the other ranks: {error}. Create it inside the function, or in one with "
            "functools.cache"
        ) from error


def number_of(reference: Any) -> Any:
    """Return the number of the entry in a reference."""
    return reference[0] if type(reference) is tuple else reference


def is_mutable(obj: Any) -> bool:
    """Return whether an object can be a member."""
    cls = type(obj)
    if cls is types.FunctionType:
        return not program.has_name(obj) or program.is_own(program.module_of(obj))
    is_immutable = cls in _IMMUTABLE or issubclass(cls, type | np.dtype | np.number | np.bool_)
    return not (is_immutable or pickling.is_singleton(obj))


class Catalog:
    """The entries, and the state of the current call."""

    def __init__(self) -> None:
        self.by_number: dict[int, Entry] = {}
        self.by_id: dict[int, Entry] = {}
        #: The entries that the ranks have yet to forget.
        self.dropped: list[Entry] = []
        #: By id: the objects that functions may change.  An item ends with its object, if that is possible.
        self.changeable: dict[int, object] = {}
        #: The script's variables whose values the ranks have yet to let go of: the holder and the name.
        self.released: list[tuple[int, str]] = []
        self.call = self._last_number = 0
        self.entries: list[Entry] = []
        self.begin()

    def begin(self) -> None:
        """Start the next call."""
        self.call += 1
        self.end()

    def end(self) -> None:
        """Let go of what the call has reached."""
        for entry in self.entries:
            if entry.contents:
                entry.contents = {}
        #: What the call has reached, and the reference to each member.
        self.entries = []
        self.with_caches: list[Entry] = []
        self.texts: dict[int, object] = {}
        self.places: dict[int, Any] | None = None
        self.variables: list[Variable] = []
        self.members: dict[int, tuple[int, int]] = {}
        #: The holders whose variables the call needs, and the variables that it may need.
        self._holders: list[Entry] = []
        self._possible: list[tuple[Entry, Variable]] = []
        self._is_certain = True
        self._in_progress: set[int] = set()
        self._wants_subclasses = False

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

    # -- entries -----------------------------------------------------------------------------------------

    def reference(self, value: Any, label: str, origin: Variable | None = None) -> Any:
        """Reach a value, and return how a message names it.  `expand` then reaches its variables."""
        if pickling.is_atom(value):
            return pickling.pickled_atom(value)
        if (member := self.members.get(id(value))) is not None:
            return member
        return self.entry(value, None, label, origin).number

    def entry(self, value: Any, kind: Kind | None, label: str, origin: Variable | None = None) -> Entry:
        """Reach a value that is no member, and return its entry."""
        entry = self.by_id.get(id(value))
        if entry is None or not (entry.call == self.call or self._confirm(entry)):
            with sending(label):
                entry = self._define(value, kind or self.kind_of(value) or _kind_in(origin), label, origin)
        if entry.snapshot:
            entry.label = label
        elif entry.kind is kinds.MODULE:
            self._holders.append(entry)
        return entry

    def kind_of(self, obj: Any) -> Kind | None:
        """Like `kinds.kind_of`."""
        return kinds.kind_of(obj) or (kinds.CHANGEABLE if id(obj) in self.changeable else None)

    def _confirm(self, entry: Entry) -> bool:
        """Reach an entry if the ranks' copy is still right."""
        if entry.stamp is not None and entry.kind.stamp(entry.value) != entry.stamp:
            return False
        if entry.snapshot and not (
            self.members.keys().isdisjoint(entry.references.keys()) and entry.snapshot.is_current()
        ):
            return False
        call = self.call
        for link in entry.links:
            if link.call != call and not (link.number in self.by_number and self._confirm(link)):
                return False
            if link.kind is kinds.MODULE:
                self._holders.append(link)
        self._reach(entry)
        return True

    def _reach(self, entry: Entry) -> None:
        entry.call = self.call
        self.entries.append(entry)
        if entry.kind.is_holder:
            entry.contents, entry.uses = entry.kind.contents(entry.value), []
            if entry.kind not in _NAMED_BY_CODE:
                self._holders.append(entry)
            if entry.kind.has_cache:
                self.with_caches.append(entry)
        elif entry.kind is kinds.COPY:
            self.members.update(entry.references)

    def _define(self, value: Any, kind: Kind, label: str, origin: Variable | None) -> Entry:
        if kind is kinds.FUNCTION:
            self._namespace(value.__globals__)
        self._last_number += 1
        entry = Entry(self._last_number, value, kind, kind.stamp(value), label)
        try:
            self._pickle(entry)
        except Exception:
            if not origin or origin.holder.is_of_script or kind.is_holder:
                raise
            entry.leaves, entry.origin = opaque.leaves_of(value), origin
            if origin.entry and origin.entry.leaves:
                opaque.check_same(origin.entry.leaves, entry.leaves)
            self._pickle(entry)
        if kind.is_holder:
            module = value.get("__name__") if kind is kinds.NAMESPACE else _module_name(value)
            entry.is_of_script = module == "__main__" or module not in sys.modules
        if old := self.by_id.get(id(value)):
            self.drop(old)
        self.by_id[id(value)] = self.by_number[entry.number] = entry
        self._reach(entry)
        return entry

    def _pickle(self, entry: Entry) -> None:
        value, may_change = entry.value, entry.kind in (kinds.COPY, kinds.CHANGEABLE)
        known: dict[int, Any] = {id(leaf): (opaque.LEAF, at) for at, leaf in enumerate(entry.leaves)}
        links, foreign, members = {}, {id(leaf): leaf for leaf in entry.leaves}, []
        skeleton = entry.kind.skeleton(value)
        inline = {id(value), id(members)}

        def refer(obj: Any) -> Any:
            key = id(obj)
            if key in known or key in inline:
                return known.get(key)
            if (reference := self.known(obj, entry.label)) is not None:
                links[self.by_number[number_of(reference)]] = None
                known[key], foreign[key] = reference, obj
            elif may_change and is_mutable(obj):
                inline.add(key)
                members.append(obj)
            return reference

        pickler = pickling.Pickler(refer)
        self._in_progress.add(id(value))
        reached = len(self.entries)
        try:
            pickler.dump(skeleton)
            pickler.dump(members)
        except Exception:
            self._retreat(reached)
            raise
        finally:
            self._in_progress.discard(id(value))
        entry.parts = list(map(snapshots.stored, pickler.parts()))
        entry.links, entry.foreign = list(links), foreign
        if may_change and (members or is_mutable(value)):
            entry.snapshot, entry.members = Snapshot(value, foreign, map(id, members)), members
            entry.references = {id(each): (entry.number, at) for at, each in enumerate([value, *members])}

    def _retreat(self, count: int) -> None:
        """Leave out of the call what only a failed pickle has reached."""
        left = self.entries[count:]
        del self.entries[count:]
        for entry in left:
            entry.call = 0
        self._holders = [each for each in self._holders if each.call]
        self.with_caches = [each for each in self.with_caches if each.call]
        for key in [key for entry in left for key in entry.references]:
            self.members.pop(key, None)

    def known(self, obj: Any, label: str) -> pickling.Reference | None:
        """Return the reference for an object inside a pickle, or None if it belongs in that pickle."""
        key = id(obj)
        if (member := self.members.get(key)) is not None:
            return member
        entry = self.by_id.get(key)
        kind = entry.kind if entry and entry.kind is not kinds.COPY else self.kind_of(obj)
        return None if kind is None or key in self._in_progress else self.entry(obj, kind, label).number

    def _namespace(self, variables: dict[str, Any]) -> Entry:
        is_own = id(variables) in self.by_id or program.is_own(program.owner_of(variables))
        return self.entry(variables, kinds.NAMESPACE if is_own else kinds.LIBRARY_NAMESPACE, "a module")

    # -- variables ---------------------------------------------------------------------------------------

    def expand(self) -> None:
        """Reach the variables of all holders, and then those that the code may look up by a string."""
        self._is_certain = True
        while self._holders or self._possible:
            if self._holders:
                self._expand(self._holders.pop())
            else:
                self._is_certain = False
                self._use(*self._possible.pop(), _WHOLE)
        if self._wants_subclasses:
            for entry in self.entries:  # the list grows
                for subclass in type.__subclasses__(entry.value) if entry.kind is kinds.CLASS else ():
                    self.reference(subclass, entry.label)
            if self._holders:
                self.expand()

    def _expand(self, entry: Entry) -> None:
        if entry.kind is kinds.MODULE:  # it is an argument, or inside a value
            self._use_all(entry, self._holder_of(entry))
            return
        if entry.kind is kinds.FUNCTION:
            self._expand_function(entry)
        if entry.contents or entry.variables:
            for name in entry.contents | entry.variables:
                self._use(entry, self.variable(entry, name), _WHOLE)
        if entry.kind is kinds.CLASS:
            self._expand_class(entry)

    def _expand_class(self, entry: Entry) -> None:
        for member in getattr(entry.value, "_member_map_", {}).values():
            self.reference(member, entry.label)
        if (
            entry.value.__module__ == "__main__"
            and vars(sys.modules["__main__"]).get(name := entry.value.__name__) is entry.value
        ):  # pickle looks for it there
            self._use(entry, self.variable(self._namespace(vars(sys.modules["__main__"])), name), _WHOLE)

    def _expand_function(self, entry: Entry) -> None:
        function = entry.value
        namespace = self.by_id[id(function.__globals__)]
        if (usage := entry.usage) is None:
            usage = program.usage_of(function.__code__)
            entry.named, entry.usage = self._named_by(entry, namespace, usage), usage
        for variable, paths in entry.named:
            self._use(entry, variable, paths)
        if id(function) in self.changeable:
            for variable in entry.uses:
                variable.is_changeable |= variable.holder.kind is kinds.CELL
        if namespace.kind is not kinds.NAMESPACE:
            return
        for name, keyword in usage.assigned.items():
            if keyword == "global":
                namespace.variables[name].assigned = self.call
        for name, attributes in usage.imports:
            self._import(entry, name, attributes)
        self._wants_subclasses |= "__subclasses__" in usage.names
        if not _EVALUATING.isdisjoint(usage.globals):
            self._use_all(entry, namespace)
        elif "pandas" in sys.modules or "numexpr" in sys.modules:
            if not _QUERYING.isdisjoint(usage.names):  # and no earlier value may remain
                for name in (usage.words & namespace.contents.keys()) | namespace.variables.keys():
                    self._possible.append((entry, self.variable(namespace, name)))

    def _named_by(self, entry: Entry, namespace: Entry, usage: program.Usage) -> list[Any]:
        named, is_own = [], namespace.kind is kinds.NAMESPACE
        for (name, paths), cell in zip(usage.cells.items(), entry.value.__closure__ or (), strict=True):
            holder = self.by_id[id(cell)]
            holder.is_of_script = namespace.is_of_script and entry.is_of_script
            variable = self.variable(holder, "cell_contents", repr(name))
            variable.is_changeable |= not is_own and "cache" in name
            named.append((variable, paths))
        for name, paths in usage.globals.items() if is_own else ():
            named.append((self.variable(namespace, name), paths))
        return named

    def _import(self, user: Entry, name: str, attributes: tuple[str, ...]) -> None:
        """Follow an import statement.  If each rank ran the module, it could seed them all alike."""
        try:
            name = importlib.util.resolve_name(name, user.value.__globals__.get("__package__"))
            if name not in sys.modules:
                spec = importlib.util.find_spec(name.partition(".")[0])
                if not spec or not program.is_own(types.SimpleNamespace(__file__=spec.origin, __spec__=spec)):
                    return
            module = importlib.__import__(name, fromlist=attributes)
        except Exception:  # the function will get the error, if it runs the statement
            return
        if program.is_own(module):
            self._follow(user, self.entry_of_module(module), {(it,) for it in attributes} or _WHOLE)

    def variable(self, holder: Entry, name: str, label: str = "") -> Variable:
        """Return a holder's variable."""
        if (variable := holder.variables.get(name)) is None:
            variable = holder.variables[name] = Variable(holder, name, label or _label(holder, name))
        return variable

    def _use(self, user: Entry, variable: Variable, paths: set[Path]) -> None:
        user.uses.append(variable)
        if paths and self._is_certain:
            variable.needed = self.call
        if variable.call != self.call:
            self._read(variable)
        if (entry := variable.entry) and entry.kind is kinds.MODULE:
            self._follow(user, entry, paths)

    def _read(self, variable: Variable) -> None:
        variable.call, variable.error = self.call, None
        self.variables.append(variable)
        value = variable.holder.contents.get(variable.name, UNBOUND)
        if value is variable.value:
            entry = variable.entry
            if variable.own:
                if variable.own.is_current():
                    for definition in variable.own.definitions:
                        self.known(definition, variable.label)
                    return
            elif entry is None:
                if variable.reference is not None or value is UNBOUND:
                    return
            elif entry.kind is kinds.ARRAY and entry.number in self.by_number:
                if entry.call == self.call or self._confirm(entry):
                    return
        if variable.own:
            variable.own, variable.sent = None, UNBOUND
        reference = None
        try:
            if type(value) is types.ModuleType and program.is_own(value):
                reference = self.entry_of_module(value).number
            elif value is not UNBOUND:
                reference = self.reference(value, variable.label, variable)
        except UsageError as error:
            variable.error = error
        variable.value, variable.reference = value, reference
        variable.entry = self.by_number.get(number_of(reference))

    def entry_of_module(self, module: Any) -> Entry:
        """Reach a module of the program, but none of its variables."""
        entry = self.by_id.get(id(module))
        if entry is None:
            return self._define(module, kinds.MODULE, repr(module.__name__), None)
        if entry.call != self.call:
            self._reach(entry)
        return entry

    def _holder_of(self, module: Entry) -> Entry:
        variables = vars(module.value)
        return self._namespace(variables) if program.owner_of(variables) else module

    def _follow(self, user: Entry, module: Entry, paths: Iterable[Path]) -> None:
        holder = self._holder_of(module)
        for path in paths:
            if not path or path[0] in ("__dict__", "*") or "__getattr__" in holder.contents:
                self._use_all(user, holder)
            elif path[0] != program.STORE and not (program.is_special(path[0]) and path[0] != "__version__"):
                variable, is_store = self.variable(holder, path[0]), path[1:] == (program.STORE,)
                if is_store:
                    variable.assigned = self.call
                elif user.is_of_script:
                    variable.read_by_script = self.call
                self._use(user, variable, set() if is_store else {path[1:]})

    def _use_all(self, user: Entry, holder: Entry) -> None:
        if holder.whole_call != self.call:
            holder.whole_call = self.call
            for name in holder.contents | holder.variables:
                is_hidden = holder.is_of_script and (name in _OF_NOTEBOOKS or name.startswith("_"))
                if name in holder.variables or not (is_hidden or program.is_special(name)):
                    self._possible.append((user, self.variable(holder, name)))

    # -- the end of an entry -----------------------------------------------------------------------------

    def drop(self, entry: Entry) -> None:
        """Forget an entry."""
        if self.by_number.pop(entry.number, None):
            del self.by_id[id(entry.value)]
            self.dropped.append(entry)

    def forget_dropped(self) -> None:
        """Record that the ranks know of the dropped entries."""
        for entry in self.dropped:
            release(entry)
            entry.parts = []
        self.dropped, self.released = [], []

    def sweep(self) -> None:
        """Between two calls, drop the entries that the program has deleted or no longer uses."""
        entries = self.by_number.values()
        for holder in [each for each in entries if each.variables and not each.kind.has_cache]:
            contents = holder.kind.contents(holder.value)
            for variable in holder.variables.values():
                if variable.value is not contents.get(variable.name, UNBOUND) and not variable.own:
                    if holder.kind is kinds.NAMESPACE and holder.is_of_script and _is_copy(variable.entry):
                        self.released.append((holder.number, variable.name))
                        variable.sent = UNBOUND
                    variable.value, variable.entry, variable.reference = UNBOUND, None, None
        while garbage := [each for each in entries if _is_garbage(each)]:
            for entry in garbage:
                self.drop(entry)
                release(entry)
        lasting = [each for each in entries if each.kind.has_cache or each.kind is kinds.CHANGEABLE]
        roots = sorted(lasting, key=lambda each: each.call)[-_MOST_LASTING:]
        roots += [
            each
            for each in entries
            if self.call - each.call < _UNUSED_CALLS
            or (each.kind is kinds.NAMESPACE and program.owner_of(each.value))
            or (each.kind in (kinds.CLASS, kinds.FUNCTION) and program.has_name(each.value))
        ]
        kept = {each for each in in_order(roots) if type(each) is Entry}
        for entry in [each for each in entries if each not in kept]:
            self.drop(entry)


def release(entry: Entry) -> None:
    """Free what a dropped entry refers to."""
    entry.value = entry.snapshot = None
    entry.links, entry.uses, entry.named, entry.members, entry.variables = [], [], [], [], {}
    entry.foreign, entry.references, entry.contents = {}, {}, {}


def _is_copy(entry: Entry | None) -> bool:
    return entry is not None and entry.kind is kinds.COPY


def _is_garbage(entry: Entry) -> bool:
    return sys.getrefcount(entry.value) <= 2 + bool(entry.snapshot)  # with the argument's reference


def _kind_in(origin: Variable | None) -> Kind:
    """Comparing the fields of a dataclass in each call would take longer than the rest."""
    is_metadata = origin and origin.holder.kind is kinds.CLASS and program.is_special(origin.name)
    return kinds.FIXED if is_metadata else kinds.COPY


def _module_name(holder: Any) -> object:
    return holder.__name__ if type(holder) is types.ModuleType else getattr(holder, "__module__", None)


def _label(holder: Entry, name: str) -> str:
    if holder.kind is kinds.NAMESPACE:
        return repr(name if holder.is_of_script else f"{holder.value['__name__']}.{name}")
    owner = getattr(holder.value, "__name__", None) or str(holder.value)
    if holder.kind.has_cache:
        return f"a cached result of {owner}()"
    return f"a default argument of {owner}()" if name.endswith("defaults__") else repr(f"{owner}.{name}")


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


def inputs_of(roots: list[Entry]) -> list[caches.Input]:
    """Return the variables that some entries reach in the current call."""
    inputs = []
    for each in in_order(roots):
        if type(each) is Variable and not (each.holder.kind.has_cache or each.own or each.is_changeable):
            kind = each.entry.kind if each.entry else kinds.COPY
            if kind is not kinds.CHANGEABLE:
                is_plain = kind is kinds.COPY and each.value is not UNBOUND
                with contextlib.suppress(Exception):
                    foreign = each.entry.foreign if each.entry else ()
                    snapshot = Snapshot(each.value, foreign) if is_plain else None
                    inputs.append(caches.Input(each.label, each.read, each.value, snapshot))
    return inputs


def record_inputs(function: Any) -> None:
    """Note the values with which numba is about to compile a function."""
    catalog = Catalog()
    entry = catalog.entry(function.py_func, None, "")
    catalog.expand()
    caches.Tracker.of(function).inputs = inputs_of([entry])
