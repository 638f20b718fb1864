"""Rank 0's side of a parallel call: describes what has changed before it, and judges what it has changed."""

from __future__ import annotations

import functools
import pickle
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from dsm.errors import UsageError
from dsm.worker.collectives import encoding
from dsm.worker.loops import caches, catalog, changes, kinds, opaque, pickling, program, settings, streams
from dsm.worker.loops.catalog import Entry, Variable
from dsm.worker.loops.codec import Codec, has_identity
from dsm.worker.loops.items import OwnItems
from dsm.worker.loops.messages import Assignment, Call, Definition, Event, Fallback, Message, Note, Part
from dsm.worker.loops.snapshots import LARGE_BYTES

_encode = msgspec.msgpack.Encoder().encode
_KIND_NUMBERS = {kind: number for number, kind in enumerate(kinds.ALL)}
#: The catalog is swept after so many calls, and whenever a large value may have been replaced.
_SWEEP_CALLS = 64


class Sender:
    """`known` has the settings that the other ranks have already."""

    def __init__(self, known: dict[str, settings.Values]) -> None:
        self._catalog = catalog.Catalog()
        self.codec = Codec(self._refer, self._resolve)
        #: The settings and the random generators as the other ranks know them, and before the current call.
        self._settings = self._new_settings = known
        self._states: dict[str, bytes] = {}
        self._new_states = self._states
        #: For the current call: the entries of its arguments, its assignments, and the entries to check.
        self._given: list[Any] = []
        self._assigned: list[tuple[Variable, object]] = []
        self._watched: list[Entry] = []
        self._items: OwnItems | None = None
        self._has_large = False

    def allow_changes(self, value: Any) -> None:
        """See `Node.allow_changes`."""
        self._catalog.allow_changes(value)

    def is_changeable(self, value: Any) -> bool:
        """Return whether `allow_changes` has been called for a value."""
        return id(value) in self._catalog.changeable

    # -- before the call ---------------------------------------------------------------------------------

    def pack(self, given: Sequence[Any], labels: Sequence[str], items: OwnItems | None) -> Message:
        """Describe a call of ``given[0]`` with the rest.  Nothing counts as sent until `settle`."""
        known, self._items = self._catalog, items
        known.begin()
        call = Call(list(map(known.reference, given, labels)), [])
        known.expand()
        self._given = call.given
        states = self._new_states = streams.fingerprints()
        if states != self._states:
            call.keys = streams.keys(states, self._states)
        if items:
            items.stage(known, streams.keys(states, {}))
            call.items = pickling.dumps(items.layout)
        self._refuse_early(given[0])
        self._new_settings = settings.read()
        if changed := settings.difference(self._settings, self._new_settings):
            call.settings = _pickled_settings(changed)
        call.assignments = self._assignments()
        large: list[Any] = []
        watched = self._watched = []
        for entry in known.entries:
            if not entry.is_sent:
                call.definitions.append(self._definition(entry, large))
            if entry.kind.is_holder or (entry.snapshot and entry.kind is kinds.COPY):
                watched.append(entry)
                call.watched.append(entry.number)
        if known.dropped:
            call.dropped = [entry.number for entry in known.dropped]
        return _encode(call), large

    def _refuse_early(self, function: Any) -> None:
        """Do not wait for the end of a call that is certain to be refused."""
        entry = self._catalog.by_id.get(id(function))
        if entry and entry.usage and entry.usage.assigned and entry.is_of_script:
            for name, keyword in entry.usage.assigned.items():
                if keyword == "global" or not self.is_changeable(function):
                    raise UsageError(changes.lost_assignment(f"the {keyword} variable {name!r}"))
        for entry in self._catalog.with_caches:
            caches.Tracker.of(entry.value).check()
            if entry.kind is kinds.COMPILED:
                _refuse_frozen_arrays(entry)

    def _assignments(self) -> list[Assignment]:
        call, assigned = self._catalog.call, []
        for variable in self._catalog.variables:
            if variable.own or (variable.reference == variable.sent and not variable.error):
                continue
            fallback = Fallback.FAIL if variable.needed == call else Fallback.DELETE
            if variable.assigned == call and not variable.holder.is_of_script:
                fallback = Fallback.KEEP
            if variable.error and fallback is Fallback.FAIL:
                raise variable.error
            if not (variable.error and fallback is Fallback.KEEP):
                assigned.append((variable, fallback))
        if len(assigned) > 1 and not all(_is_simple(variable) for variable, _ in assigned):
            roots = [*self._catalog.entries, *self._catalog.variables]
            order = {each: position for position, each in enumerate(catalog.in_order(roots))}
            assigned.sort(key=lambda it: -1 if _is_simple(it[0]) else order[it[0]])
        self._assigned = []
        for variable, fallback in assigned:
            variable.sent = kinds.UNBOUND
            if fallback is Fallback.FAIL or not (variable.entry and variable.entry.leaves):
                self._assigned.append((variable, variable.reference))
        unbound = [Assignment(*each, None, Fallback.FAIL) for each in self._catalog.released]
        return unbound + [Assignment(it.holder.number, it.name, it.reference, how) for it, how in assigned]

    def _definition(self, entry: Entry, large: list[Any]) -> Definition:
        parts: list[Part] = []
        for part in entry.parts:
            if len(part) < LARGE_BYTES:
                parts.append(part)
            else:
                parts.append(self._large_part(part, large))
        origin = entry.origin
        leaves = origin and (origin.holder.number, origin.name, list(map(opaque.describe, entry.leaves)))
        return Definition(entry.number, _KIND_NUMBERS[entry.kind], entry.label, parts, leaves)

    def _large_part(self, part: bytearray, large: list[Any]) -> Part:
        """Equal parts are the same object; see `snapshots.stored`."""
        known = self._catalog
        if known.places is None:
            known.places = {
                id(each): (entry.number, position)
                for entry in [*known.dropped, *known.by_number.values()]
                if entry.is_sent
                for position, each in enumerate(entry.parts)
            }
        if id(part) not in known.places:
            known.places[id(part)] = len(large)
            large.append(np.frombuffer(part, np.uint8))
        self._has_large = True
        return known.places[id(part)]

    # -- after the call ----------------------------------------------------------------------------------

    def inspect(self) -> list[Note]:
        """Return what the function has done on this rank."""
        notes = list(self._items.notes) if self._items else []
        for entry in self._watched:
            if entry.snapshot:
                if entry.snapshot.has_changed():
                    notes.append(Note(Event.CHANGED_COPY, entry.number))
            elif not entry.kind.has_cache:
                for name in changes.assigned(entry.contents, entry.kind.contents(entry.value)):
                    is_reached = name in entry.variables and entry.variables[name].call == self._catalog.call
                    if is_reached or not (entry.kind is kinds.NAMESPACE and entry.is_of_script):
                        notes.append(Note(Event.ASSIGNED, entry.number, name))  # else by another thread
        self._states = streams.fingerprints()
        return notes

    def settle(self, notes: list[Note], is_setup: bool, has_failed: bool) -> None:
        """Record that the ranks have the call.  Raise `UsageError` if it has made changes that would be lost.

        With `is_setup`, each rank keeps what the function has done to the process and the program's modules.
        """
        known = self._catalog
        self._settings = settings.read() if is_setup else self._new_settings
        if has_failed:
            self._states = streams.fingerprints()
        drawn = {note.name for note in notes if note.event is Event.DREW_NUMBERS} if notes else None
        if drawn:
            streams.advance(
                name for name in drawn if self._states.get(name) == self._new_states.get(name, b"")
            )
            self._states = streams.fingerprints()
        for variable, reference in self._assigned:
            variable.sent = reference
        is_new = False
        for entry in known.entries:
            if not entry.is_sent:
                entry.is_sent, is_new = True, is_new or entry.kind is not kinds.FUNCTION
        known.forget_dropped()
        try:
            self._settle_caches(notes)
            refusal = self._judge(notes, is_setup) if notes and not has_failed else ""
            if has_failed or refusal:
                self._reset()
            if refusal:
                raise UsageError(refusal)
            for entry in known.with_caches if not has_failed else ():
                caches.Tracker.of(entry.value).check()
        finally:
            self._renew()
            self._needs_sweep = (is_new and self._has_large) or not known.call % _SWEEP_CALLS

    def finish(self) -> None:
        """Let go of the call's objects, once its results have been read."""
        self._given, self._assigned, self._watched, self._items = [], [], [], None
        self._catalog.end()
        if self._needs_sweep:
            self._needs_sweep = False
            self._catalog.sweep()

    _needs_sweep = False

    def _settle_caches(self, notes: list[Note]) -> None:
        for entry in self._catalog.with_caches:
            is_filled = Note(Event.FILLED_CACHE, entry.number) in notes
            caches.Tracker.of(entry.value).after_call(
                is_filled, functools.partial(catalog.inputs_of, entry.links)
            )

    def _judge(self, notes: list[Note], is_setup: bool) -> str:
        """Let the ranks keep the variables that they may change, or return the reason for a refusal."""
        known, kept = self._catalog, []
        for event, number, name in dict.fromkeys(notes):
            entry = known.by_number.get(number)
            if entry and event is Event.ASSIGNED:
                variable = known.variable(entry, name)
                if not self._may_change(variable, is_setup):
                    self._restore(notes)
                    return changes.lost_assignment(variable.label, _owner_of(variable))
                kept.append(variable)
            elif entry and event is Event.CHANGED_COPY:
                bound = [each for each in known.variables if each.entry is entry and not each.own]
                is_setup_here = is_setup and not any(map(changes.is_generator, [entry.value, *entry.members]))
                is_direct = number not in map(catalog.number_of, self._given) and not any(
                    entry in each.links for each in known.entries
                )
                if not (bound and is_direct and all(self._may_change(it, is_setup_here) for it in bound)):
                    label = bound[0].label if bound and bound[0].value is entry.value else entry.label
                    return changes.lost_change(label, entry.value, entry.members)
                kept += bound
                known.drop(entry)
        for variable in kept:
            variable.entry, variable.call = None, known.call
            variable.own = opaque.OwnValue(None)
            known.variables.append(variable)
        return ""

    def _may_change(self, variable: Variable, is_setup: bool) -> bool:
        holder = variable.holder
        owner = program.owner_of(holder.value) if holder.kind is kinds.NAMESPACE else holder.value
        if variable.own or variable.is_changeable or self.is_changeable(owner):
            return True
        is_read = variable.read_by_script == self._catalog.call and variable.value is not None
        return is_setup and not holder.is_of_script and holder.kind is not kinds.CELL and not is_read

    def _restore(self, notes: list[Note]) -> None:
        """Do not leave this rank's part of a sum in a variable."""
        for event, number, name in notes:
            if event is Event.ASSIGNED and (entry := self._catalog.by_number.get(number)):
                variable = entry.variables.get(name)
                if not (variable and variable.own):
                    entry.kind.assign(entry.value, name, entry.contents.get(name, kinds.UNBOUND))

    def _reset(self) -> None:
        """Send variables and copies again, because a rank may have missed or changed them."""
        for entry in list(self._catalog.by_number.values()):
            for variable in entry.variables.values():
                variable.sent = kinds.UNBOUND
        for entry in self._watched:
            if entry.snapshot:
                self._catalog.drop(entry)

    def _renew(self) -> None:
        """The next call must not take this one's permitted changes for changes by the serial part."""
        for variable in self._catalog.variables:
            if variable.own:
                value = variable.read()
                if not (value is variable.value and variable.own.is_of(value) and variable.own.is_current()):
                    variable.value, variable.own = value, opaque.OwnValue(value)
        for entry in self._catalog.entries:
            if entry.kind is kinds.CHANGEABLE and entry.snapshot and not entry.snapshot.is_current():
                try:
                    entry.snapshot.renew()
                except Exception:  # it cannot be pickled any more, so the ranks keep theirs
                    entry.snapshot = None

    # -- results -----------------------------------------------------------------------------------------

    def _refer(self, obj: Any) -> pickling.Reference | None:
        known = self._catalog
        if (entry := known.by_id.get(id(obj))) and entry.kind.is_holder:
            return entry.number if entry.is_sent or entry.call == known.call else None
        return known.members.get(id(obj)) if has_identity(obj) else None

    def _resolve(self, reference: Any) -> Any:
        number, position = reference if type(reference) is tuple else (reference, 0)
        known = self._catalog
        entry = known.by_number.get(number) or next(it for it in known.dropped if it.number == number)
        return entry.members[position - 1] if position else entry.value


def _is_simple(variable: Variable) -> bool:
    """Return whether a rank can assign a variable without running code that may need other variables."""
    entries = [variable.entry, *variable.entry.links] if variable.entry else []
    return not variable.holder.kind.has_cache and not any(
        it.snapshot or it.kind.has_cache or it.kind is kinds.FIXED for it in entries
    )


def _owner_of(variable: Variable) -> str:
    holder = variable.holder
    if holder.kind is kinds.NAMESPACE:
        return "" if holder.is_of_script else "its module"
    return "its function" if holder.kind is kinds.CELL else getattr(holder.value, "__name__", "its owner")


def _refuse_frozen_arrays(compiled: Entry) -> None:
    for function in compiled.links:
        for variable in function.uses:
            if variable.entry and variable.entry.kind is kinds.ARRAY and encoding.is_shared(variable.value):
                raise UsageError(
                    f"cannot call {function.value.__name__}() in parallel: numba would treat the shared "
                    f"array {variable.label} as a constant. Pass it as an argument"
                )


def _pickled_settings(changed: dict[str, settings.Values]) -> bytes:
    """A rank unpickles a module's settings only once it has imported the module."""
    found = {}
    for module, values in changed.items():
        with catalog.sending(f"the settings of {module}"):
            found[module] = pickling.dumps(values)
    return pickle.dumps(found)
