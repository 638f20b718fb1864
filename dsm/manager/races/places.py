"""Tracks which ranks can write to each page, and at which source lines they got that access.

The workers log this in their control blocks (``dsm/_native/worker/signal_safe/races/write_log.c``).
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from dsm._native import ffi, lib
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.profile.source import program_line
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.runs import NO_PAGES, Pages, distinct, pages_of, union
from dsm.protocol.wire.races import MAX_PATH_LENGTH, MAX_PLACE_SETS, MAX_PLACES, Places, WritePlace

_HEAD_WORDS = 5
_SAME_STACK = 0xFFFFFFFF
_PROTECTED = 0xFFFFFFFF
_KEPT = 0xFFFFFFFE
#: In `WritePlaces.known`, 0 means no places and 1 means too many.  The other numbers come in pairs, and the
#: odd one marks old places.
_TOO_MANY = 1


@dataclass(eq=False)
class _WorkerLog:
    native: Any
    session: WorkerSession
    #: Slot of a stack -> the number of its place.
    slots: dict[int, int]
    #: The number for the worker's latest remote store.
    remote_store: int = _TOO_MANY


@dataclass(slots=True)
class _Access:
    """A worker's write access to a run of pages."""

    #: The number of its place.
    number: int
    #: The first release that begins after the worker has synchronized.
    old_from: int | None = None
    #: The first release that begins after the worker has lost the access.
    until: int | None = None


#: (worker, page, count) -> its access, oldest first.
_Accesses = dict[tuple[_WorkerLog, int, int], _Access]


class WritePlaces:
    """The places of this node's writable pages."""

    def __init__(self, core: Core, pages: PageDriver) -> None:
        self._core = core
        self._frames = pages.frames
        #: The sets of places, by number.
        self.known: list[Places] = [(), ()]
        self._numbers: dict[Places, int] = {(): 0}
        #: Region -> such a number for each page.
        self._tables: dict[int, npt.NDArray[np.uint16]] = {}
        self._engine = pages.engine
        #: Region -> the accesses from which its table follows, and the release that must review them next.
        self._accesses: defaultdict[int, _Accesses] = defaultdict(dict)
        self._due: dict[int, int] = {}
        self._next_release = 0
        self._logs: dict[WorkerSession, _WorkerLog] = {}
        self._buffer = ffi.new("uint32_t[]", lib.DSM_WRITE_LOG_WORDS)
        core.sessions.on_workers_changed.subscribe(self._open_logs)
        core.sessions.on_leaving.subscribe(self._end_log)
        core.loop.before_wait.append(self.update)
        pages.events.on_dropped.subscribe(self._forget)

    def _forget(self, region: int) -> None:
        for each in (self._tables, self._accesses, self._due):
            each.pop(region, None)

    def table(self, region: int) -> npt.NDArray[np.uint16]:
        """Return the number of each page's places, as of the last `update`."""
        if region not in self._tables:
            self._tables[region] = sparse.zeros(self._frames[region].region.pages, np.uint16)
        return self._tables[region]

    def of_remote_store(self, worker: int) -> int:
        """Return the number of the place at which a worker is storing rows remotely."""
        self.update()
        return self._logs[self._core.sessions.workers[worker]].remote_store

    def _open_logs(self) -> None:
        for worker, session in self._core.sessions.workers.items():
            if session not in self._logs:
                log = lib.dsm_write_log_open(self._core.control_block.native, worker)
                self._logs[session] = _WorkerLog(log, session, {})

    def _end_log(self, session: WorkerSession) -> None:
        log = self._logs.pop(session)
        self._read(log)
        for region in self._accesses:
            self._end_step(log, region, loses_access=True)

    def update(self) -> None:
        """Read the workers' logs."""
        for log in self._logs.values():
            self._read(log)

    def _read(self, log: _WorkerLog) -> None:
        at, end = 0, lib.dsm_write_log_take(log.native, self._buffer)
        words = ffi.unpack(self._buffer, end) if end else []
        while at + _HEAD_WORDS <= end:
            region, page, count, slot, length = words[at : at + _HEAD_WORDS]
            at += _HEAD_WORDS
            if length != _SAME_STACK:
                file, line = program_line(ffi.buffer(self._buffer)[4 * at : 4 * (at + length)])
                log.slots[slot] = self._number((WritePlace(log.session.rank, file[-MAX_PATH_LENGTH:], line),))
                at += length
            number = log.slots.get(slot, _TOO_MANY)
            if region not in self._frames:
                continue
            if slot in (_PROTECTED, _KEPT):
                self._end_step(log, region, loses_access=slot == _PROTECTED)
            elif count:
                self._add(self.table(region)[page : page + count], number)
                self._accesses[region].pop((log, page, count), None)
                self._accesses[region][log, page, count] = _Access(number)
            else:
                log.remote_store = number

    def _end_step(self, log: _WorkerLog, region: int, loses_access: bool) -> None:
        for (worker, _, _), access in self._accesses.get(region, {}).items():
            if worker is log and access.old_from is None:
                access.old_from = self._due[region] = self._next_release
            if worker is log and access.until is None and loses_access:
                access.until = self._due[region] = self._next_release

    # -- releases ----------------------------------------------------------------------------------------

    def begin_release(self) -> int:
        """Return the number of a release that is about to look for changes."""
        self.update()
        self._next_release += 1
        return self._next_release - 1

    def end_release(self, release: int) -> None:
        """Mark the places of finished steps as old, and drop those whose access has ended."""
        for region in self._due.keys() & self._engine.regions.keys():
            if self._due[region] <= release:
                del self._due[region]
            self._age(region, release)
            self._drop_ended(region, release)

    def _age(self, region: int, release: int) -> None:
        runs = []
        for (_, page, count), access in self._accesses[region].items():
            if access.old_from is not None and access.old_from <= release and not access.number & 1:
                access.number |= 1
                runs.append((page, count))
        table, pages = self._tables[region], _pages_in(runs)
        table[pages] |= table[pages] > 0

    def _drop_ended(self, region: int, release: int) -> None:
        accesses, table, known = self._accesses[region], self._tables[region], self._engine.regions[region]
        ended = []
        for key in [key for key, it in accesses.items() if it.until is not None and it.until <= release]:
            if known.pins and known.pinned(_pages_in([key[1:]]), write=True).any():  # they stay writable
                accesses[key].until = None
            else:
                del accesses[key]
                ended.append(key[1:])
        if len(pages := _pages_in(ended)):
            table[pages] = 0
            first, last = pages.item(0), pages.item(-1)
            for (_, page, count), access in accesses.items():
                if page <= last and page + count > first:
                    self._add(table[page : page + count], access.number)

    # -- sets of places ----------------------------------------------------------------------------------

    def _add(self, numbers: npt.NDArray[np.uint16], new: int) -> None:
        if not np.count_nonzero(numbers):
            numbers.fill(new)
            return
        before = numbers.astype(np.int64)
        for old in distinct(before):
            numbers[before == old] = _TOO_MANY if _TOO_MANY in (old, new) else self._joined(old, new)

    def _joined(self, old: int, new: int) -> int:
        """A rank's new place replaces its old ones.  Of too many places, each rank keeps its first."""
        added = self.known[new]
        ranks = {it.rank for it in added}
        kept = [it for it in self.known[old] if not (it.is_old and it.rank in ranks)]
        if len({*kept, *added}) > MAX_PLACES:
            return self._number({it.rank: it for it in (*added, *kept)}.values())
        return self._number({*kept, *added})

    def _number(self, found: Iterable[WritePlace]) -> int:
        places = tuple(sorted(found))
        if places not in self._numbers:
            if len(places) > MAX_PLACES or len(self.known) >= MAX_PLACE_SETS:
                return _TOO_MANY
            self._numbers[places] = len(self.known)
            self.known += places, tuple(replace(it, is_old=True) for it in places)
        return self._numbers[places]


def _pages_in(runs: list[tuple[int, int]]) -> Pages:
    return pages_of(union([np.array(runs, np.int64)])) if runs else NO_PAGES
