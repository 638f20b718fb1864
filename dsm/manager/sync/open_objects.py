"""Counts the references of this node's workers to synchronization objects, and closes the unused ones.

A node closes a transient object in three steps, each after a round trip to the home:

1. It waits for the object's calls to end, and returns any loan.
2. It removes the object from its tables, unless a late reply has caused new work, such as undoing a grant.
3. It tells the coordinator (`dsm.manager.coordinator.sync_names`).  The home now knows the final state.

A worker that opens the object meanwhile stops this.  This module does no I/O, so the simulator runs it too.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from functools import partial

import msgspec

from dsm.base.types import SyncObject
from dsm.manager.sync.router import Sync
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.system.loop import CallLater

#: Seconds between attempts to close objects, and the most objects in one attempt.
_SWEEP_S, _SWEEP_OBJECTS = 0.01, 256

_Replied = Callable[[meta.Reply], None]


class _OpenObject(msgspec.Struct, eq=False, gc=False):
    """A transient object.  It is replaced when a worker opens it again, which voids the steps in flight."""

    info: SyncObject
    references: int = 0


class OpenObjects:
    """The objects that one node has open.  `ask` is `CoordinatorClient.ask`."""

    def __init__(
        self, sync: Sync, ask: Callable[[int, meta.Question, _Replied], None], call_later: CallLater
    ) -> None:
        self._sync = sync
        self._ask = ask
        self._call_later = call_later
        #: The transient objects for which the coordinator counts this node as a user.
        self._open: dict[int, _OpenObject] = {}
        #: Worker -> object -> how often the worker has opened it without closing it.
        self._references: defaultdict[int, Counter[int]] = defaultdict(Counter)
        #: (kind, name) of each unanswered request to the coordinator.
        self._opening: list[tuple[str, str]] = []
        #: Objects that wait for step 1.  A timer is running unless this is empty.
        self._unused: list[_OpenObject] = []

    def open(self, worker: int, body: control.OpenSync, then: _Replied) -> None:
        """Open an object for a worker, and call `then` with the coordinator's reply."""
        references = self._references[worker]

        def replied(reply: meta.Reply) -> None:
            self._opening.remove((body.kind, body.name))
            if isinstance(reply, meta.FoundSync):
                info, number = reply.object, reply.object.object
                self._sync.add_object(info)
                if info.is_transient:
                    before = self._open.get(number)
                    self._open[number] = _OpenObject(info, before.references + 1 if before else 1)
                    references[number] += 1
                    if self._references.get(worker) is not references:  # the worker has exited
                        self._release(number, 1)
            then(reply)

        self._opening.append((body.kind, body.name))
        self._ask(worker, body, replied)

    def close(self, worker: int, numbers: Iterable[int]) -> None:
        """Drop one of a worker's references to each object."""
        references = self._references[worker]
        for number in numbers:
            if number in references:
                references[number] -= 1
                if not references[number]:
                    del references[number]
                self._release(number, 1)

    def remove_worker(self, worker: int) -> None:
        """Drop all references of a worker that has exited."""
        for number, count in self._references.pop(worker, Counter()).items():
            self._release(number, count)

    def destroy(self, number: int, done: Callable[[], None]) -> None:
        """Remove an object that is being destroyed.  Calls that its home has already granted succeed."""

        def flushed() -> None:
            self._sync.remove_object(number)
            self._sync.end_calls(number)
            done()

        if info := self._sync.objects.get(number):
            self._sync.flush(info.home, flushed)
        else:
            done()

    def _release(self, number: int, count: int) -> None:
        entry = self._open[number]
        entry.references -= count
        if not entry.references:
            self._queue(entry)

    def _queue(self, entry: _OpenObject) -> None:
        if not self._unused:
            self._call_later(_SWEEP_S, self._sweep)
        self._unused.append(entry)

    def _still_unused(self, entries: list[_OpenObject]) -> list[_OpenObject]:
        return [it for it in entries if self._open.get(it.info.object) is it]

    def _quiet(self, entries: list[_OpenObject]) -> list[_OpenObject]:
        """Return the objects without calls or loans, and queue the others again."""
        entries = self._still_unused(entries)
        busy = self._sync.wind_down([it.info.object for it in entries])
        for entry in entries:
            if entry.info.object in busy:
                self._queue(entry)
        return [it for it in entries if it.info.object not in busy]

    def _sweep(self) -> None:
        entries, self._unused = self._unused[:_SWEEP_OBJECTS], self._unused[_SWEEP_OBJECTS:]
        if self._unused:
            self._call_later(_SWEEP_S, self._sweep)
        by_home = defaultdict(list)
        for entry in self._quiet(entries):
            by_home[entry.info.home].append(entry)
        for home, batch in by_home.items():
            self._sync.flush(home, partial(self._remove, home, batch))

    def _remove(self, home: int, entries: list[_OpenObject]) -> None:
        entries = self._quiet(entries)
        for entry in entries:
            self._sync.remove_object(entry.info.object)
        self._sync.flush(home, partial(self._report, entries))

    def _report(self, entries: list[_OpenObject]) -> None:
        numbers, opening = [], set(self._opening)
        for entry in self._still_unused(entries):
            if (entry.info.kind, entry.info.name) in opening:  # the report would undo that request
                self._queue(entry)
            else:
                numbers.append(entry.info.object)
                del self._open[entry.info.object]
        if numbers:
            self._ask(-1, control.CloseSync(numbers), lambda reply: None)
