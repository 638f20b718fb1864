"""Rank 0's side of a parallel call: `pack` before it, `inspect` after the function, `settle` at its end.

Finding what a call reaches takes as long as several barriers.  So the sender keeps the result, a `_Scope`,
and uses it again for the same function and arguments as long as its variables and copies are unchanged.
"""

import functools
import pickle
import time
import types
from collections.abc import Sequence
from typing import Any

import msgspec

from dsm.errors import UsageError
from dsm.worker.loops.items import RootItems
from dsm.worker.loops.pickles import pickling, snapshots
from dsm.worker.loops.pickles.snapshots import LARGE_BYTES
from dsm.worker.loops.process import settings, streams
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state import caches, changes, guards, kinds, packing
from dsm.worker.loops.state.catalog import Catalog, Entry, number_of
from dsm.worker.loops.state.codec import Codec, has_identity
from dsm.worker.loops.state.messages import Call, Event, Message, Note
from dsm.worker.loops.state.reach import Reach
from dsm.worker.loops.state.updates import Update

_encode = msgspec.msgpack.Encoder().encode
#: Sweep the catalog after so many seconds or new scopes, and whenever a large value may have been replaced.
_SWEEP_S, _SWEEP_SCOPES = 1.0, 64


class _Scope:
    """What a call has reached, and what to check after it.  `given` has the references to `values`."""

    def __init__(self, reach: Reach, given: list[Any], values: Sequence[Any]) -> None:
        self.reach, self.given = reach, given
        self.numbers = [(at, each) for at, each in enumerate(values) if _varies(each)]
        entries = reach.entries
        self.copies = [it for it in entries if it.snapshot and it.kind is kinds.COPY]
        self.changeable = [it for it in entries if it.snapshot and it.kind is kinds.CHANGEABLE]
        self._mutable = self.copies + self.changeable
        self.caches = {it: entries[it] for it in entries if it.kind.has_cache}
        self.per_rank = [it for it in reach.variables if it.per_rank]
        holders = {it: dict[str, Any]() for it in entries if it.kind.is_holder and not it.kind.has_cache}
        for variable in reach.variables:
            holders.get(variable.holder, {})[variable.name] = variable.value
        self.guard = guards.Guard([self._holder(entry, before) for entry, before in holders.items()])
        self.watched = _encode([entry.number for entry in (*holders, *self.caches, *self.copies)])

    def _holder(self, entry: Entry, before: dict[str, Any]) -> guards.Holder:
        contents, self.reach.entries[entry] = self.reach.entries[entry], {}
        is_closed = entry.is_of_script and not self.reach.is_whole(entry)  # another thread may add variables
        return guards.Holder(
            entry.number, entry.kind, entry.value, before, None if is_closed else set(contents)
        )

    def arm(self) -> bool:
        """Prepare for `is_current`, at the end of a call.  Return False if something has changed since."""
        stamped = [each for each in self.reach.entries if each.stamp]
        values = [functools.partial(each.kind.stamp, each.value) for each in stamped]
        if self.reach.is_volatile or [read() for read in values] != [each.stamp for each in stamped]:
            return False
        return self.guard.arm(
            values + [functools.partial(getattr, it, "sent") for it in self.reach.variables]
        )

    def is_current(self) -> bool:
        """Return whether a new scope would be the same, and would have nothing to send."""
        if not self.guard.is_intact():
            return False
        for entry in self._mutable:
            if not (entry.snapshot and entry.snapshot.is_current()):
                return False
        for entry, before in self.caches.items():
            now = entry.kind.contents(entry.value)
            if now["clears"] != before["clears"] or now.get("results") is not before.get("results"):
                return False
        return True


def _varies(value: Any) -> bool:
    """Return whether an argument travels with each call, so that it may differ within one scope."""
    return type(value) in pickling.NUMBERS or (type(value) is bytes and pickling.is_atom(value))


def _key(given: Sequence[Any]) -> tuple[Any, ...]:
    """Identify a call apart from its numbers.  A lambda in a loop is a new object with the same parts."""
    function = given[0]
    key: list[Any] = [id(function)]
    if type(function) is types.FunctionType and not (
        function.__defaults__ or function.__kwdefaults__ or function.__dict__
    ):
        key = [id(function.__code__), id(function.__globals__), *map(id, function.__closure__ or ())]
    for value in given[1:]:
        key.append(None if _varies(value) else value if type(value) is str else id(value))
    return tuple(key)


class Sender:
    """`known` has the settings that the other ranks have already."""

    def __init__(self, known: dict[str, settings.Values]) -> None:
        snapshots.changeable.clear()
        self._catalog, self._reader = Catalog(), settings.Reader()
        self._swept = time.monotonic(), 0
        self.codec = Codec(self._refer, self._resolve)
        #: The settings and the random generators as the other ranks know them, and before the current call.
        self._settings = self._new_settings = known
        self._changed: dict[str, settings.Values] | None = None
        self._states = self._new_states = dict[str, bytes]()
        #: By their keys: the scopes to use again, and None for a call that has been made once.
        self._scopes: dict[tuple[Any, ...], _Scope | None] = {}
        #: For the current call.  It has no update if its scope is an old one.
        self._key: tuple[Any, ...] = ()
        self._scope: Any = None
        self._update: Update | None = None
        self._items: RootItems | None = None
        #: True from `commit` until it is known that the ranks' copies are still right.
        self._is_unsettled = False

    def allow_changes(self, value: Any) -> None:
        """See `Node.allow_changes`."""
        self._scopes.clear()
        self._catalog.allow_changes(value)

    def is_changeable(self, value: Any) -> bool:
        """Return whether `allow_changes` has been called for a value."""
        return id(value) in self._catalog.changeable

    def pack(self, given: Sequence[Any], labels: Sequence[str], items: RootItems | None) -> Message:
        """Describe a call of ``given[0]`` with the rest."""
        if self._is_unsettled:  # an interrupt has cut `finish` short
            self._reset()
        self._items, self._update, self._key = items, None, _key(given)
        scope = self._scopes.get(self._key)
        if scope and not (items or self._catalog.dropped) and scope.is_current():
            call = Call(scope.given[:], scope.watched)
            for position, last in scope.numbers:
                if given[position] is not last:
                    call.given[position] = pickling.pickled_atom(given[position])
        else:
            scope, call = self._new_scope(given, labels)
        self._scope = scope
        for entry in scope.caches:
            caches.Tracker.of(entry.value).check()
        states = self._new_states = streams.fingerprints()
        if states != self._states:
            call.keys = streams.keys(states, self._states)
        self._new_settings, self._changed = self._reader.read(), None
        if self._new_settings is not self._settings:
            self._changed = settings.difference(self._settings, self._new_settings)
            call.settings = _pickled_settings(self._changed)
        return _encode(call), self._update.large if self._update else []

    def _new_scope(self, given: Sequence[Any], labels: Sequence[str]) -> tuple[_Scope, Call]:
        if self._scopes.get(self._key):
            self._scopes[self._key] = None
        self._catalog.calls += 1
        reach = Reach(self._catalog)
        call = Call(list(map(reach.reference, given, labels)), b"")
        reach.expand()
        if self._items:
            call.items = pickling.dumps(self._items.stage(reach))
        changes.refuse_early(reach, given[0])
        if self._catalog.dropped:
            self._scopes.clear()
        self._update, scope = Update(reach, call), _Scope(reach, call.given, given)
        call.watched = scope.watched
        return scope, call

    def commit(self) -> None:
        """Record that the ranks have the message."""
        self._is_unsettled = True
        if self._update:
            self._update.commit()

    def inspect(self) -> list[Note]:
        """Return what the function has done on this rank."""
        notes = []
        for number, name in self._scope.guard.assigned():
            notes.append(Note(Event.ASSIGNED, number, name))
        for entry in self._scope.copies:
            if entry.snapshot.has_changed():
                notes.append(Note(Event.CHANGED_COPY, entry.number))
        self._states = streams.fingerprints()
        return notes

    def settle(self, notes: list[Note], is_setup: bool, has_failed: bool) -> None:
        """Raise `UsageError` if the call has made changes that would be lost.

        With `is_setup`, each rank keeps what the function has done to the process and the program's modules.
        """
        scope = self._scope
        if self._items:
            notes += self._items.notes
        self._settings = self._reader.read() if is_setup else self._new_settings
        if not (notes or has_failed or self._update or scope.caches or scope.changeable):
            self._is_unsettled = False
            return
        self._advance_generators(notes)
        try:
            for entry in scope.caches:
                read_inputs = functools.partial(scope.reach.inputs, entry)
                caches.Tracker.of(entry.value).after_call(
                    Note(Event.FILLED_CACHE, entry.number) in notes, read_inputs
                )
            if has_failed:
                return
            if any(note.event in (Event.ASSIGNED, Event.CHANGED_COPY) for note in notes):
                self._judge(notes, is_setup)
            elif self._update and not (self._items or scope.per_rank):
                self._keep(scope)
            self._is_unsettled = False
        finally:
            if scope.per_rank or scope.changeable:
                self._renew()
        for entry in scope.caches:
            seeds = [note.name for note in notes if note[:2] == (Event.CACHED_GENERATOR, entry.number)]
            caches.Tracker.of(entry.value).add_seeds(seeds)
            caches.Tracker.of(entry.value).check()

    def _keep(self, scope: _Scope) -> None:
        """Arming a scope takes time, so wait until a call comes for the second time."""
        self._scopes[self._key] = scope if self._key in self._scopes and scope.arm() else None

    def _advance_generators(self, notes: list[Note]) -> None:
        drawn = {note.name for note in notes if note.event is Event.DREW_NUMBERS} & self._new_states.keys()
        states = streams.fingerprints()
        streams.advance(name for name in drawn if states[name] == self._new_states[name])
        self._states = streams.fingerprints()

    def _judge(self, notes: list[Note], is_setup: bool) -> None:
        self._scopes.clear()
        given = [self._catalog.by_number.get(number_of(each)) for each in self._scope.given]
        try:
            changes.judge(self._scope.reach, list(filter(None, given)), notes, is_setup)
        except UsageError:
            self._restore()
            raise

    def _restore(self) -> None:
        """Do not leave this rank's part of a sum in a variable."""
        holders = {each.number: each for each in self._scope.guard.holders}
        for number, name in self._scope.guard.assigned():
            holder = holders[number]
            if not self._catalog.by_number[number].variable(name).per_rank:
                holder.kind.assign(holder.value, name, holder.before.get(name, UNBOUND))

    def _reset(self) -> None:
        """Send variables, copies and settings again, because a rank may have missed or changed them."""
        self._scopes.clear()
        for entry in self._catalog.by_number.values():
            for variable in entry.variables.values():
                variable.sent = UNBOUND
        for entry in [each for each in self._catalog.by_number.values() if each.kind is kinds.COPY]:
            if entry.snapshot and (self._scope is None or entry in self._scope.reach.entries):
                self._catalog.drop(entry)
        for module, values in (self._changed or {}).items():
            unknown = self._settings.get(module, {}) | dict.fromkeys(values, UNBOUND)
            self._settings = self._settings | {module: unknown}
        self._is_unsettled = False

    def _renew(self) -> None:
        """The next call must not take this one's permitted changes for changes by the serial part."""
        for variable in self._scope.per_rank:
            variable.value = variable.read()
            variable.per_rank.renew(variable.value)
        for entry in self._scope.changeable:
            if not entry.snapshot.is_current():
                try:
                    entry.snapshot.renew()
                except Exception:  # it cannot be pickled any more, so the ranks keep theirs
                    entry.snapshot = None

    def finish(self) -> None:
        """Let go of the call's objects, once its results have been read."""
        catalog, has_data = self._catalog, self._update and self._update.has_data
        if self._is_unsettled:
            self._reset()
        self._scope = self._update = self._items = None
        now, (last_time, last_calls) = time.monotonic(), self._swept
        is_due = now > last_time + _SWEEP_S or catalog.calls > last_calls + _SWEEP_SCOPES
        if is_due or (has_data and _has_large_parts(catalog)):
            self._swept = now, catalog.calls
            self._scopes.clear()
            catalog.sweep()

    def _refer(self, obj: Any) -> pickling.Reference | None:
        if (entry := self._catalog.by_id.get(id(obj))) and entry.kind.is_holder:
            return entry.number if entry.is_sent else None
        return self._scope.reach.members.get(id(obj)) if has_identity(obj) else None

    def _resolve(self, reference: Any) -> Any:
        number, position = reference if type(reference) is tuple else (reference, 0)
        entry = self._catalog.by_number.get(number) or self._catalog.dropped[number]
        return entry.members[position - 1] if position else entry.value


def _has_large_parts(catalog: Catalog) -> bool:
    return any(len(part) >= LARGE_BYTES for entry in catalog.by_number.values() for part in entry.parts)


def _pickled_settings(changed: dict[str, settings.Values]) -> bytes:
    """A rank unpickles a module's settings only once it has imported the module."""
    found = {}
    for module, values in changed.items():
        with packing.sending(f"the settings of {module}"):
            found[module] = pickling.dumps(values)
    return pickle.dumps(found)
