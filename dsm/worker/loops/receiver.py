"""The other ranks' side of a parallel call: keeps a copy of the catalog, and notes what a call changes."""

import contextlib
import dataclasses
import pickle
from typing import Any, NamedTuple

import msgspec

from dsm.errors import DSMError, UsageError
from dsm.worker.loops.items import ReceivedItems
from dsm.worker.loops.pickles import opaque, pickling, snapshots
from dsm.worker.loops.process import imports, settings, streams
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state import caches, guards, kinds
from dsm.worker.loops.state.codec import Codec, has_identity
from dsm.worker.loops.state.messages import Assignment, Call, Event, Fallback, Message, Note, Part, Value
from dsm.worker.loops.state.packing import REBUILD

_decode = msgspec.msgpack.Decoder(Call).decode


@dataclasses.dataclass(slots=True)
class _Entry:
    """An entry of the catalog."""

    kind: kinds.Kind
    label: str
    parts: list[bytearray]
    leaves: tuple[int, str, list[str]] | None
    #: Once it has been rebuilt: its value and then its members, and the objects that it refers to.
    objects: list[Any] = dataclasses.field(default_factory=list)
    foreign: dict[int, Any] = dataclasses.field(default_factory=dict)
    #: The ids of the objects that results refer to.
    identities: list[int] = dataclasses.field(default_factory=list)
    #: What the function is compared with: a `Snapshot`, or the result of `caches.fills`.
    before: Any = None


class _Watched(NamedTuple):
    guard: guards.Guard
    copies: dict[int, _Entry]
    caches: dict[int, _Entry]


_NOTHING = _Watched(guards.Guard([]), {}, {})


class Receiver:
    """The state of one rank."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._entries: dict[int, _Entry] = {}
        self._references: dict[int, pickling.Reference] = {}
        self.codec = Codec(self._refer, self._resolve)
        #: What to check after the current call, and after earlier ones by the numbers of their entries.
        self._watched = _NOTHING
        self._earlier: dict[bytes, _Watched | None] = {}
        #: Those of them whose variables are known to be unchanged.
        self._checked: dict[bytes, _Watched] = {}
        self._items: ReceivedItems | None = None
        self._has_loaded = False
        imports.replace_script()
        settings.follow()
        streams.follow()
        self._reader = settings.Reader()
        self._settings = self._reader.read()

    def unpack(self, message: Message) -> list[Any]:
        """Return the function and its arguments, and then any items."""
        call = _decode(message[0])
        self._watched, self._items = _NOTHING, None
        if call.definitions or call.dropped:
            self._store(call, message[1])
        if call.keys:
            streams.seed(call.keys, f"rank {self._rank}")
        if call.settings:
            settings.receive(pickle.loads(call.settings))
            self._settings = self._reader.read()
        for assignment in call.assignments:
            self._checked.clear()
            self._assign(assignment)
        given = []
        for value in call.given:  # `_value` would take twice as long
            if type(value) is int:
                given.append((self._entries[value].objects or self._load(value))[0])
            else:
                given.append(pickling.unpickled_atom(value) if type(value) is bytes else self._value(value))
        if call.items:
            given.append(items := ReceivedItems(pickle.loads(call.items), self.codec))
            self._items = items
        watched = self._checked.get(call.watched)
        self._watched = self._prepare(call) if watched is None or self._has_loaded else watched
        return given

    def _prepare(self, call: Call) -> _Watched:
        watched = self._earlier.get(call.watched)
        if self._has_loaded or not (watched and watched.guard.is_intact()):
            watched = self._watch(msgspec.msgpack.decode(call.watched))
            is_repeated = call.watched in self._earlier and not call.assignments and watched.guard.arm([])
            self._earlier[call.watched] = watched if is_repeated else None
        if self._earlier[call.watched]:
            self._checked[call.watched] = watched
        return watched

    def _watch(self, numbers: list[int]) -> _Watched:
        entries = {number: self._entries[number] for number in numbers}
        for number, entry in entries.items():
            if not (entry.objects or entry.leaves):
                with contextlib.suppress(UsageError):  # a function that needs it gets the error
                    self._load(number)
        if self._has_loaded:
            self._has_loaded = False
            imports.complete()
        watched = _Watched(guards.Guard([]), {}, {})
        for number, entry in entries.items():
            if entry.objects and entry.kind.has_cache:
                watched.caches[number] = entry
            elif entry.objects and entry.kind.is_holder:
                contents = entry.kind.contents(entry.objects[0])
                watched.guard.holders.append(
                    guards.Holder(number, entry.kind, entry.objects[0], contents, set())
                )
            elif entry.objects:
                entry.before = entry.before or snapshots.Snapshot(entry.objects[0], entry.foreign)
                watched.copies[number] = entry
        return watched

    def inspect(self, has_failed: bool) -> list[Note]:
        """Return what the function has done on this rank."""
        notes = list(self._items.notes) if self._items else []
        self._items = None
        for number, entry in self._watched.caches.items():
            before, entry.before = entry.before or 0, caches.fills(entry.objects[0])
            if entry.before != before:
                notes.append(Note(Event.FILLED_CACHE, number))
                notes += [Note(Event.CACHED_GENERATOR, number, it) for it in caches.seeds(entry.objects[0])]
        if not has_failed:
            for number, name in self._watched.guard.assigned():
                notes.append(Note(Event.ASSIGNED, number, name))
            for number, entry in self._watched.copies.items():
                if entry.before.has_changed():
                    notes.append(Note(Event.CHANGED_COPY, number))
        if notes or has_failed:
            self._checked.clear()
        for name in streams.newly_used():
            notes.append(Note(Event.DREW_NUMBERS, name=name))
        return notes

    def tidy(self, is_setup: bool) -> None:
        """After a call, undo its changes of settings, unless it sets up the ranks."""
        if (now := self._reader.read()) is not self._settings:
            if not is_setup:
                settings.restore(now, self._settings)
            self._settings = self._reader.read()

    def _store(self, call: Call, large: list[Any]) -> None:
        """Only copy bytes, so that an error in the program's code leaves the catalog complete."""
        entries = self._entries
        for position, part in enumerate(large):
            large[position] = snapshots.stored(part)

        def bytes_of(part: Part) -> Any:
            if isinstance(part, tuple):
                return entries[part[0]].parts[part[1]]
            return large[part] if isinstance(part, int) else part

        for new in call.definitions:
            if new.number not in entries:  # after an interrupt, rank 0 may repeat it
                parts = list(map(bytes_of, new.parts))
                entries[new.number] = _Entry(kinds.ALL[new.kind], new.label, parts, new.leaves)
        for number in call.dropped:
            self._earlier.clear()
            self._checked.clear()
            if (entry := entries.pop(number, None)) and entry.objects:
                snapshots.changeable.pop(id(entry.objects[0]), None)
                for key in entry.identities:
                    self._references.pop(key, None)

    def _assign(self, assignment: Assignment) -> None:
        try:
            holder = self._resolve(assignment.holder)
            value = self._value(assignment.value)
        except UsageError:
            if assignment.fallback is Fallback.FAIL:
                raise
            if assignment.fallback is Fallback.KEEP or not self._entries[assignment.holder].objects:
                return
            value = UNBOUND
        entry = self._entries[assignment.holder]
        if assignment.name == "clears" and entry.kind.has_cache and vars(holder).get("clears") != value:
            entry.before = 0
        entry.kind.assign(holder, assignment.name, value)

    def _value(self, value: Value) -> Any:
        if type(value) is bytes:
            return pickling.unpickled_atom(value)
        return UNBOUND if value is None else self._resolve(value)

    def _resolve(self, reference: Any) -> Any:
        number, position = reference if type(reference) is tuple else (reference, 0)
        return (self._entries[number].objects or self._load(number))[position]

    def _load(self, number: int) -> list[Any]:
        entry, leaves = self._entries[number], list[Any]()

        def resolve(reference: Any) -> Any:
            is_leaf = type(reference) is tuple and reference[0] == opaque.LEAF
            obj = leaves[reference[1]] if is_leaf else self._resolve(reference)
            entry.foreign[id(obj)] = obj
            return obj

        try:
            if entry.leaves:
                holder, name, descriptions = entry.leaves
                contents = self._entries[holder].kind.contents(self._resolve(holder))
                leaves = opaque.own_leaves(contents.get(name), descriptions)
            unpickler = pickling.Unpickler([entry.parts[0], *map(bytearray, entry.parts[1:])], resolve)
            (build, arguments), members = unpickler.load(), unpickler.load()
            entry.objects = [build(*arguments), *members]
        except _UnsendableError:
            raise
        except Exception as error:
            if isinstance(error, DSMError) and type(error) is not UsageError:
                raise
            raise _UnsendableError(
                f"cannot send {entry.label} to rank {self._rank}: {_reason(error)}"
            ) from error
        self._has_loaded = True
        if entry.kind is kinds.CHANGEABLE:
            snapshots.changeable[id(entry.objects[0])] = None
        if entry.kind.is_holder or entry.kind is kinds.COPY:
            for position, obj in enumerate(entry.objects):
                if entry.kind.is_holder or has_identity(obj):
                    self._references[id(obj)] = (number, position) if entry.kind is kinds.COPY else number
                    entry.identities.append(id(obj))
        return entry.objects

    def _refer(self, obj: Any) -> pickling.Reference | None:
        reference = self._references.get(id(obj))
        return None if type(reference) is tuple and reference[0] not in self._watched.copies else reference


class _UnsendableError(UsageError):
    """It names the innermost value, and arrives as a plain `UsageError`."""

    def __reduce__(self) -> tuple[Any, ...]:
        return UsageError, self.args


def _reason(error: Exception) -> str:
    if isinstance(error, ImportError):
        return f"{error}. Make the module available on every host, in the same folder or as a package"
    if type(error) is UsageError:
        return str(error)
    return f"{type(error).__name__}: {error}. {REBUILD}"
