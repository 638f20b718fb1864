"""Finds the variables that a parallel call can reach, wherever the pickler meets a function, class or module.

A function reaches the variables that its code names, also through modules, as in ``config.size``.  A class
reaches all of its attributes.  Code that uses a module as a whole, or evaluates strings, *may* reach any
variable.  Such a variable travels too, but the call is not refused if it cannot.
"""

import contextlib
import dataclasses
import functools
import importlib.util
import re
import sys
import types
from collections.abc import Iterable
from typing import Any

import numpy as np

from dsm.errors import UsageError
from dsm.worker.loops.pickles.snapshots import Snapshot
from dsm.worker.loops.process import program
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state import bytecode, caches, kinds
from dsm.worker.loops.state.bytecode import Path
from dsm.worker.loops.state.catalog import Catalog, Entry, Variable, in_order, number_of
from dsm.worker.loops.state.packing import Packer

_WHOLE: set[Path] = {()}
#: These evaluate variable names in strings: Python's built-ins, and the methods of pandas and numexpr.
_EVALUATING, _QUERYING = {"eval", "exec", "globals"}, {"query", "eval", "evaluate"}
_IMPORTING = {"import_module", "__import__"}
_FROZEN_BYTES = 10**6
#: The variables that the interpreter keeps in a module.
_OF_PYTHON = re.compile(
    r"__(builtins|name|loader|spec|package|file|cached|path|warningregistry|\w*annot\w+)__"
)
#: IPython's own variables, and those with the inputs and results of earlier cells.
_OF_NOTEBOOKS = re.compile(r"In|Out|get_ipython|exit|quit|_+|_i*\d*|_[dio]h")


class Reach(Packer):
    """The entries and variables of one call."""

    def __init__(self, catalog: Catalog) -> None:
        super().__init__(catalog)
        #: For each variable: why its value cannot travel, or None.
        self.variables: dict[Variable, UsageError | None] = {}
        #: The variables that the call surely reads, those that its code assigns, those that the script reads
        #: through a module, and those that it may change.
        self.needed: set[Variable] = set()
        self.assigned: set[Variable] = set()
        self.read_by_script: set[Variable] = set()
        self.changeable: set[Variable] = set()
        #: The variables that the call may need, with their users, and the holders of all such.
        self._possible: list[tuple[Entry, Variable]] = []
        self._whole: set[Entry] = set()
        self._is_certain = True
        #: True if the call also depends on the existing subclasses or modules, or on earlier calls.
        self.is_volatile = self._wants_subclasses = False

    def expand(self) -> None:
        """Reach the variables of all holders so far."""
        self._is_certain = True
        while self.pending or self._possible or self._reach_subclasses():
            if self.pending:
                self._expand(self.pending.pop())
            else:
                self._is_certain = False
                self._use(*self._possible.pop(), _WHOLE)

    def _reach_subclasses(self) -> bool:
        for entry in list(self.entries) if self._wants_subclasses else ():
            for subclass in type.__subclasses__(entry.value) if entry.kind is kinds.CLASS else ():
                self.reference(subclass, entry.label)
        return bool(self.pending)

    def _expand(self, entry: Entry) -> None:
        if entry.kind in (kinds.MODULE, kinds.NAMESPACE):
            self._use_all(entry, self._holder_of(entry) if entry.kind is kinds.MODULE else entry)
            return
        for name in self.entries[entry] | entry.variables:
            self._use(entry, entry.variable(name), _WHOLE)
        if entry.kind is kinds.FUNCTION:
            self._expand_function(entry)
        elif entry.kind is kinds.CLASS:
            self._expand_class(entry)

    def _expand_class(self, entry: Entry) -> None:
        cls: Any = entry.value
        script = vars(sys.modules["__main__"])
        for member in vars(cls).get("_member_map_", {}).values():
            self.reference(member, entry.label)
        name = cls.__name__
        if cls.__module__ == "__main__" and script.get(name) is cls:  # pickle looks for it there
            self._use(entry, self.namespace(script).variable(name), _WHOLE)

    def _expand_function(self, entry: Entry) -> None:
        function, by_id = entry.value, self.catalog.by_id
        usage, namespace = bytecode.usage_of(function.__code__), by_id[id(function.__globals__)]
        is_own = namespace.kind is kinds.NAMESPACE
        for (name, paths), cell in zip(usage.cells.items(), function.__closure__ or (), strict=True):
            holder = by_id[id(cell)]
            holder.label, holder.is_of_script = repr(name), entry.is_of_script
            self._use(entry, variable := holder.variable("cell_contents"), paths)
            if id(function) in self.catalog.changeable or (not is_own and "cache" in name):
                self.changeable.add(variable)
        if not is_own:
            return
        for name, paths in usage.globals.items():
            self._use(entry, variable := namespace.variable(name), paths)
            if name in usage.assigned:
                self.assigned.add(variable)
        for name, attributes in usage.imports:
            if module := _own_import(name, attributes, function.__globals__.get("__package__")):
                self._follow(entry, self._module(module), {(each,) for each in attributes} or _WHOLE)
        if "__subclasses__" in usage.names:
            self.is_volatile = self._wants_subclasses = True
        uses_modules = any(
            it[:1] == ("modules",) and bytecode.TEST not in it for it in usage.globals.get("sys", ())
        )
        if uses_modules or not _IMPORTING.isdisjoint(usage.names):
            self._use_all_modules(entry)
        if not _EVALUATING.isdisjoint(usage.globals) or "f_globals" in usage.names:
            self._use_all(entry, namespace)
        elif not (_QUERYING.isdisjoint(usage.names) or sys.modules.keys().isdisjoint(["pandas", "numexpr"])):
            self.is_volatile = True
            # The ranks must not find the old value of a variable from an earlier call.
            for name in (usage.words & self.entries[namespace].keys()) | namespace.variables.keys():
                self._possible.append((entry, namespace.variable(name)))
        else:  # another library may look up a formula's names in its caller, and must not find old values
            named = [it for it in map(namespace.variables.get, usage.words) if it]
            # Most such words are chance, so they must not count among the inputs of a cache.
            self._possible += [(dataclasses.replace(entry, uses=[]), it) for it in named]

    def _use_all_modules(self, user: Entry) -> None:
        self.is_volatile = True
        usage = bytecode.usage_of(user.value.__code__)
        names_script = "__main__" in usage.words or (user.is_of_script and "__name__" in usage.names)
        for name, module in list(sys.modules.items()):
            is_wanted = name != "__main__" or names_script
            if is_wanted and type(module) is types.ModuleType and program.is_own(module):
                self._use_all(user, self._holder_of(self._module(module)))

    def _module(self, module: Any) -> Entry:
        return self.entry(module, kinds.MODULE, repr(module.__name__))

    def _holder_of(self, module: Entry) -> Entry:
        variables = vars(module.value)
        return self.namespace(variables) if program.owner_of(variables) else module

    def _use(self, user: Entry, variable: Variable, paths: set[Path]) -> None:
        user.uses.append(variable)
        if paths and self._is_certain:
            self.needed.add(variable)
        if variable not in self.variables:
            self.variables[variable] = None
            try:
                self._read(variable)
            except UsageError as error:
                self.variables[variable] = error
                variable.reference = None
        if variable.entry and variable.entry.kind is kinds.MODULE and not self.variables[variable]:
            self._follow(user, variable.entry, paths)

    def _read(self, variable: Variable) -> None:
        value = self.entries[variable.holder].get(variable.name, UNBOUND)
        if state := variable.per_rank:
            if state.is_current(value):
                for definition in state.definitions:
                    self.inner_reference(definition, variable.label)
                return
            variable.per_rank, variable.sent = None, UNBOUND
        variable.value = value
        if type(value) is types.ModuleType and program.is_own(value):
            variable.reference = self._module(value).number
        else:
            variable.reference = None if value is UNBOUND else self.reference(value, variable.label, variable)
        variable.entry = self.catalog.by_number.get(number_of(variable.reference))

    def _follow(self, user: Entry, module: Entry, paths: Iterable[Path]) -> None:
        holder = self._holder_of(module)
        for path in paths:
            if not path or path[0] in ("__dict__", "*") or "__getattr__" in self.entries[holder]:
                self._use_all(user, holder)
            elif not program.is_special(path[0]):
                variable, is_store = holder.variable(path[0]), path[1:] == (bytecode.STORE,)
                if is_store:
                    self.assigned.add(variable)
                elif user.is_of_script:
                    self.read_by_script.add(variable)
                self._use(user, variable, set() if is_store else {path[1:]})

    def _use_all(self, user: Entry, holder: Entry) -> None:
        usage = bytecode.usage_of(user.value.__code__) if user.kind is kinds.FUNCTION else None
        if usage and not holder.is_of_script and not usage.names.isdisjoint(["getattr", "hasattr"]):
            # The program may have deleted a variable that the ranks' import has created.
            self._possible += [
                (user, holder.variable(it)) for it in usage.words if not program.is_special(it)
            ]
        if holder not in self._whole:
            self._whole.add(holder)
            for name in self.entries[holder] | holder.variables:
                is_hidden = holder.is_of_script and _OF_NOTEBOOKS.fullmatch(name)
                if name in holder.variables or not (is_hidden or _OF_PYTHON.fullmatch(name)):
                    self._possible.append((user, holder.variable(name)))

    def is_whole(self, holder: Entry) -> bool:
        """Return whether the call would reach a new variable of a holder."""
        return holder in self._whole or not holder.kind.is_named_by_code

    def inputs(self, root: Entry) -> list[caches.Input]:
        """Return the variables that a function reaches, except those that each rank has for itself."""
        inputs = []
        for each in in_order([*root.links, *(it for it in root.uses if it.name != "results")]):
            if (
                type(each) is not Variable
                or each.per_rank
                or each in self.changeable
                or self.variables.get(each)
            ):
                continue
            kind, foreign = (each.entry.kind, each.entry.foreign) if each.entry else (kinds.COPY, {})
            if kind is not kinds.CHANGEABLE and (each.name == "function" or not each.holder.kind.has_cache):
                is_data = kind is kinds.COPY and each.value is not UNBOUND and each.reference is not None
                read = functools.partial(kinds.same, each.value) if each.holder.kind.has_cache else each.read
                snapshot = Snapshot(each.value, foreign) if is_data else None
                inputs.append(caches.Input(each.label, read, each.value, snapshot))
        return inputs


class _BeforeCompiling(Reach):
    """It ignores the items of large arrays, which numba does not copy either."""

    def reference(self, value: Any, label: str, origin: Variable | None = None) -> Any:
        is_large = type(value) is np.ndarray and value.nbytes > _FROZEN_BYTES and value.flags.forc
        return None if is_large else super().reference(value, label, origin)


def _own_import(name: str, attributes: tuple[str, ...], package: str | None) -> Any:
    """Import a module of the program now.  Inside the call, it could seed all ranks alike."""
    with contextlib.suppress(Exception):  # the function gets the error, if it runs the statement
        name = importlib.util.resolve_name(name, package)
        top = name.partition(".")[0]
        spec: Any = None if top in sys.modules else importlib.util.find_spec(top)
        if program.is_own(sys.modules.get(top) or types.SimpleNamespace(__file__=spec.origin, __spec__=spec)):
            module = importlib.__import__(name, fromlist=attributes)
            return module if program.is_own(module) else None
    return None


def record_inputs(function: Any) -> None:
    """Note the values with which numba is about to compile a function."""
    reach = _BeforeCompiling(Catalog())
    entry = reach.entry(function.py_func, None, "")
    reach.expand()
    caches.Tracker.of(function).inputs = reach.inputs(entry)
