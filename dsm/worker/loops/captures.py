"""Sends a function with the current values of its variables, without sending any unchanged value twice.

A call's message is MessagePack, and describes each value by a *token*:

=================  =========================================================================
token              value
=================  =========================================================================
a number, None     itself; so is a short string
bytes              the number or short string with this pickle, if MessagePack cannot hold it
``{0: x}``         the `numpy.float64` x, whose own pickle is slow
``{1: tokens}``    a tuple with the values of these tokens
``[n]``, n >= 0    the object with that number, which this or an earlier message has defined
``[~n]``           the message's function number n
``[]``             none, because the variable is unbound
=================  =========================================================================

Objects are either constant, like shared arrays and modules, or *copies*.  Rank 0 compares a copy with its
snapshot before each call, to send it again if the program has changed it.  All ranks compare it afterwards,
because a change by the function would be lost.

This code runs between two barriers, when the function has just flushed the processor's caches.  So a
repeated call with plain numbers and shared arrays needs only simple loops, and no pickle.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
import os
import pickle
import sys
import types
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec
import numpy as np

from dsm.errors import DSMError, UsageError
from dsm.worker.loops import functions, values
from dsm.worker.loops.functions import UNBOUND, Template
from dsm.worker.loops.values import Parts, Snapshot

#: Three parts: the tokens of the function and its arguments; the template and tokens of each function; and
#: any `_Changes`.  The first two are encoded.
Message: TypeAlias = tuple[bytes, bytes, Any]

_NUMBERS = frozenset({int, complex, np.int64})
_float64 = np.float64
_SHORT = 64
_FLOAT64, _TUPLE = 0, 1
_encode, _decode = msgspec.msgpack.Encoder().encode, msgspec.msgpack.Decoder().decode
#: A rank keeps spare functions for this many different calls.  That covers a step with many loops, even if it
#: swaps its arrays.
_SPARE_CALLS = 64
#: The ranks forget an object that so many calls have not used.
_UNUSED_CALLS = 100


class _Changes(NamedTuple):
    """What a rank must learn before it can read the tokens."""

    #: The working directory, `sys.path` and `sys.argv`.
    place: tuple[str, list[str], list[str]]
    #: The objects to forget; None for all.
    dropped: list[int] | None
    #: The number, the pickle and, for a copy that must not change, the name of each new object.
    defined: list[tuple[int, Parts, str]]


@dataclasses.dataclass(slots=True)
class _Entry:
    """An object that the ranks have.  The reference keeps its id unique."""

    value: Any
    token: list[int]
    last_call: int
    snapshot: Snapshot | None = None
    #: For a code object.
    template: Template | None = None
    #: For a shared array, which the program can change in place.
    shape: tuple[int, ...] | None = None
    dtype: object = None

    def is_still_constant(self) -> bool:
        if self.dtype is None:
            return self.snapshot is None
        return self.value.dtype is self.dtype and self.shape == self.value.shape


def _check(name: str, value: Any, snapshot: Snapshot) -> None:
    if not snapshot.is_current():
        raise UsageError(values.lost_change(name, value))


class Sender:
    """The side of rank 0, which calls the original function."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}
        self._last_number = self._calls = 0
        self._directory = ""
        self._dropped: list[int] | None = None
        self._defined: list[tuple[int, Parts, str]] = []
        #: By id: the objects that functions may change.  An entry ends with its object, if that is possible.
        self._changeable: dict[int, object] = {}
        #: For the current call: its functions, the globals of its module, and the copies that it uses.
        self._functions: list[Any] = []
        self._module: dict[str, Any] | None = None
        self._copies: list[tuple[str, Any, Snapshot]] = []

    def clear(self) -> None:
        """Make the ranks forget everything, because they may have missed a message or changed a copy."""
        self._entries, self._dropped, self._defined, self._copies = {}, None, [], []

    def allow_changes(self, value: Any) -> None:
        """See `Node.allow_changes`."""
        key = id(value)
        if key not in self._changeable:
            self._drop(key)
            try:
                self._changeable[key] = weakref.ref(value, functools.partial(self._changeable.pop, key))
            except TypeError:
                self._changeable[key] = value

    def pack(self, given: Sequence[Any], names: Sequence[str]) -> Message:
        """Describe a call of ``given[0]`` with the rest.  Errors use `names` for the first of these."""
        function = given[0]
        self._calls += 1
        self._copies = []
        found = self._functions = []
        is_own = type(function) is types.FunctionType and not functions.is_library(
            function.__code__.co_filename
        )
        self._module = function.__globals__ if is_own else None
        roots = self._tokens(given, names)
        described = []
        for each in found:  # the list grows
            entry = self._entries.get(id(each.__code__)) or self._add_template(each)
            entry.last_call = self._calls
            template: Any = entry.template
            described.append((entry.token[0], self._tokens(functions.values_of(each, template), template)))
        self._functions, self._module = [], None
        return _encode(roots), _encode(described), self._take_changes()

    def check(self) -> None:
        """Raise `UsageError` if the function has changed a private value."""
        copies, self._copies = self._copies, []
        for name, value, snapshot in copies:
            if id(value) not in self._changeable:
                _check(name, value, snapshot)
            elif not snapshot.is_current():  # the next call must not take this for a change by the program
                self._entries[id(value)].snapshot = Snapshot(value)

    def _tokens(self, given: Sequence[Any], names: Template | Sequence[str]) -> list[Any]:
        """Describe the most common values here, and the rest in `_token`."""
        tokens: list[Any] = []
        for value in given:
            kind = type(value)
            if value is None or kind is float or kind is bool or (kind is int and -(2**63) <= value < 2**63):
                token: Any = value
            elif kind is _float64:
                token = {_FLOAT64: float(value)}
            elif kind is types.FunctionType and self._is_sent_by_value(value):
                if value not in self._functions:
                    self._functions.append(value)
                token = [~self._functions.index(value)]
            elif (entry := self._entries.get(id(value))) and entry.is_still_constant():
                entry.last_call = self._calls
                token = entry.token
            else:
                token = self._token(value, entry, names, len(tokens))
            tokens.append(token)
        return tokens

    def _is_sent_by_value(self, function: Any) -> bool:
        return function.__globals__ is self._module or not (
            id(function) in self._entries or values.is_importable(function)
        )

    def _token(self, value: Any, entry: _Entry | None, names: Template | Sequence[str], position: int) -> Any:
        if value is UNBOUND:
            return []
        if type(value) is str and len(value) <= _SHORT:
            return value if value.isascii() else pickle.dumps(value)  # it may have surrogates
        if type(value) in _NUMBERS:
            return pickle.dumps(value)
        labels = names.labels() if isinstance(names, Template) else names
        name = labels[position] if position < len(labels) else f"argument {position - len(labels) + 1}"
        if type(value) is tuple and len(value) <= _SHORT:
            return {_TUPLE: self._tokens(value, [f"an item of {name}"] * len(value))}
        if entry and entry.last_call == self._calls:
            return entry.token
        if not (entry and entry.snapshot and entry.snapshot.is_current()):
            entry = self._add(value, name)
        entry.last_call = self._calls
        if entry.snapshot:
            self._copies.append((name, value, entry.snapshot))
        return entry.token

    def _add(self, value: Any, name: str) -> _Entry:
        if values.is_compiled(value):
            _refuse_frozen_arrays(value.py_func, set())
        try:
            snapshot = None if values.is_constant(value) else Snapshot(value)
            parts = snapshot.parts if snapshot else values.pickled(value)
        except DSMError:
            raise
        except Exception as error:
            raise UsageError(
                f"cannot send {name} to the other ranks: {error}. Create it inside the function"
            ) from error
        entry = self._define(value, parts, name if snapshot and id(value) not in self._changeable else "")
        entry.snapshot = snapshot
        if type(value) is np.ndarray and not snapshot:
            entry.shape, entry.dtype = value.shape, value.dtype
        return entry

    def _add_template(self, function: Any) -> _Entry:
        template = functions.template_of(function)
        entry = self._define(function.__code__, values.pickled(template), "")
        entry.template = template
        return entry

    def _define(self, value: Any, parts: Parts, name: str) -> _Entry:
        self._drop(id(value))
        self._last_number = number = self._last_number + 1
        self._defined.append((number, values.sendable(parts), name))
        entry = self._entries[id(value)] = _Entry(value, [number], self._calls)
        return entry

    def _drop(self, key: int) -> None:
        if (entry := self._entries.pop(key, None)) and self._dropped is not None:
            self._dropped.append(entry.token[0])

    def _take_changes(self) -> tuple[Any, ...] | None:
        if self._defined or not self._calls % _UNUSED_CALLS:
            for key, entry in list(self._entries.items()):
                if entry.last_call < self._calls and self._is_garbage(entry):
                    self._drop(key)
        directory = os.getcwd()
        if not self._defined and self._dropped == [] and directory == self._directory:
            return None
        changes = _Changes((directory, sys.path, sys.argv), self._dropped, self._defined)
        self._directory, self._dropped, self._defined = directory, [], []
        return tuple(changes)

    def _is_garbage(self, entry: _Entry) -> bool:
        own_references = 2 + bool(entry.snapshot or entry.template)  # with the argument's
        return self._calls - entry.last_call > _UNUSED_CALLS or sys.getrefcount(entry.value) <= own_references


def _refuse_frozen_arrays(function: Any, seen: set[Any]) -> None:
    seen.add(function)
    template = functions.template_of(function)
    for name, value in zip(template.labels(), functions.values_of(function, template), strict=True):
        if values.is_compiled(value) and value.py_func not in seen:
            _refuse_frozen_arrays(value.py_func, seen)
        if type(value) is np.ndarray and values.is_constant(value):
            raise UsageError(
                f"cannot call {function.__name__}() in parallel: numba would treat the shared array {name} "
                "as a constant. Pass it as an argument"
            )


class Receiver:
    """The side of another rank, which calls a copy of the function."""

    def __init__(self) -> None:
        self._objects: dict[int, Any] = {}
        self._snapshots: dict[int, tuple[str, Any, Snapshot]] = {}
        #: For the current call: its functions, and the numbers of the copies that it uses.
        self._functions: list[Any] = []
        self._copies: set[int] = set()
        #: The encoded description of these functions, if they can be built in advance.
        self._described: bytes | None = None
        #: By such a description: functions that no call has used yet, and the numbers of their copies.
        self._spares: dict[bytes, tuple[list[Any], set[int]]] = {}

    def unpack(self, message: Message) -> list[Any]:
        """Return the function and its arguments."""
        roots, described, changes = message
        self._described = None
        if changes:
            self._apply(_Changes(*changes))
        if spare := self._spares.pop(described, None):
            (self._functions, self._copies), self._described = spare, described
        else:
            self._build(described)
        return self._values(_decode(roots))

    def build_spare(self) -> None:
        """Prepare for a repeat of the last call, while rank 0 is busy.  Used functions may have changed."""
        if described := self._described:
            if len(self._spares) == _SPARE_CALLS:
                self._spares.clear()
            self._build(described)
            self._spares[described] = self._functions, self._copies

    def check(self) -> None:
        """Raise `UsageError` if the function has changed a private value."""
        for number in self._copies:
            _check(*self._snapshots[number])

    def _build(self, described: bytes) -> None:
        listed, self._functions, self._copies = _decode(described), [], set()
        for number, _ in listed:
            self._functions.append(functions.create(self._objects[number]))
        has_settings = False
        for position, (number, tokens) in enumerate(listed):
            template = self._objects[number]
            functions.bind(self._functions[position], template, self._values(tokens))
            has_settings |= bool(template.settings)
        self._described = None if has_settings else described  # `bind` must assign those just before the call

    def _values(self, tokens: Sequence[Any]) -> list[Any]:
        found = []
        for token in tokens:
            kind = type(token)
            if kind is dict:
                token = _float64(token[_FLOAT64]) if _FLOAT64 in token else tuple(self._values(token[_TUPLE]))
            elif kind is bytes:
                token = pickle.loads(token)
            elif kind is not list:
                pass
            elif not token:
                token = UNBOUND
            elif token[0] < 0:
                token = self._functions[~token[0]]
            else:
                if token[0] in self._snapshots:
                    self._copies.add(token[0])
                token = self._objects[token[0]]
            found.append(token)
        return found

    def _apply(self, changes: _Changes) -> None:
        self._spares.clear()  # they may refer to dropped objects
        directory, path, sys.argv = changes.place
        with contextlib.suppress(OSError):  # another host may have other directories
            os.chdir(directory)
        sys.path[:0] = [
            each for each in path if each not in sys.path and not functions.is_library(each + "/")
        ]
        for number in list(self._objects) if changes.dropped is None else changes.dropped:
            self._objects.pop(number, None)
            self._snapshots.pop(number, None)
        for number, parts, name in changes.defined:
            value = self._objects[number] = values.unpickled(parts)
            if name:
                self._snapshots[number] = name, value, Snapshot(value)
            elif type(value) is Template:
                for module in value.imports:
                    importlib.import_module(module)
