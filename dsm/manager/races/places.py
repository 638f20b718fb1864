"""Tracks which ranks can write to each page, and at which source lines they got that access.

The workers log this in their control blocks (``dsm/_native/worker/signal_safe/races/write_log.c``).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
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
from dsm.protocol.coherence.release.runs import Pages, distinct, pages_of, union
from dsm.protocol.wire.races import MAX_PATH_LENGTH, MAX_PLACE_SETS, MAX_PLACES, Places, WritePlace

_HEAD_WORDS = 5
_SAME_STACK = _CLOSING = 0xFFFFFFFF
#: In `WritePlaces.known`, 0 means no places and 1 means too many.  The other numbers come in pairs, and the
#: odd one marks old places.
_TOO_MANY = 1

#: Runs of pages (page, count), each with the number of its place.
_PlacedRuns = dict[tuple[int, int], int]


@dataclass(eq=False)
class _WorkerLog:
    native: Any
    session: WorkerSession
    #: Slot of a stack -> the number of its place.
    slots: dict[int, int]
    #: The number for the worker's latest remote store.
    remote_store: int = _TOO_MANY
    #: Region of the update protocol -> the runs that the worker has logged since it last closed the region.
    open_runs: dict[int, _PlacedRuns] = field(default_factory=dict)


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
        #: Since the last release began: the runs that were logged, by region, and those that were closed.
        self._logged: defaultdict[int, _PlacedRuns] = defaultdict(dict)
        self._closed: defaultdict[tuple[_WorkerLog, int], _PlacedRuns] = defaultdict(dict)
        self._logs: dict[WorkerSession, _WorkerLog] = {}
        self._buffer = ffi.new("uint32_t[]", lib.DSM_WRITE_LOG_WORDS)
        core.sessions.on_workers_changed.subscribe(self._open_logs)
        core.sessions.on_leaving.subscribe(self._end_log)
        core.loop.before_wait.append(self.update)
        pages.events.on_dropped.subscribe(lambda region: self._tables.pop(region, None))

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
        for region in list(log.open_runs):
            self._close(log, region)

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
            if slot == _CLOSING:
                self._close(log, region)
            elif not count:
                log.remote_store = number
            elif region in self._frames:
                self._add(self.table(region)[page : page + count], number)
                if region in self._engine.fence.checked:
                    self._logged[region][page, count] = number
                    log.open_runs.setdefault(region, {})[page, count] = number

    def _close(self, log: _WorkerLog, region: int) -> None:
        if runs := log.open_runs.pop(region, None):
            self._closed[log, region].update(runs)

    def begin_release(self) -> Callable[[], None]:
        """Return a function that ends the places so far, once the update protocol has found their changes."""
        self.update()
        logged, closed = self._logged, self._closed
        self._logged, self._closed = defaultdict(dict), defaultdict(dict)

        def end() -> None:
            for region in logged.keys() & self._tables.keys():
                table, pages = self._tables[region], _pages_in(logged[region])
                table[pages] |= table[pages] > 0
            for (log, region), runs in closed.items():
                if region in self._tables:
                    self._drop_places(log, region, _pages_in(runs))

        return end

    def _drop_places(self, log: _WorkerLog, region: int, pages: Pages) -> None:
        """Remove a worker's places from pages that it has closed, unless it has opened them again."""
        table, rank = self._tables[region], log.session.rank
        pages = pages[~self._engine.regions[region].pinned(pages, write=True)]
        numbers = table[pages]
        self._rewrite(numbers, lambda old: self._number(it for it in self.known[old] if it.rank != rank))
        table[pages] = numbers
        reopened = self._closed.get((log, region), {}) | log.open_runs.get(region, {})
        for (page, count), number in reopened.items():
            self._add(table[page : page + count], number)

    def _add(self, numbers: npt.NDArray[np.uint16], new: int) -> None:
        def joined(old: int) -> int:
            if _TOO_MANY in (old, new):
                return _TOO_MANY
            ranks = {it.rank for it in self.known[new]}
            places = {it for it in self.known[old] if not (it.is_old and it.rank in ranks)}
            if len({*places, *self.known[new]}) > MAX_PLACES:  # keep the first of each rank
                return self._number({it.rank: it for it in (*self.known[new], *sorted(places))}.values())
            return self._number({*places, *self.known[new]})

        if np.count_nonzero(numbers):
            self._rewrite(numbers, joined)
        else:
            numbers.fill(new)

    @staticmethod
    def _rewrite(numbers: npt.NDArray[np.uint16], change: Callable[[int], int]) -> None:
        before = numbers.astype(np.int64)
        for old in distinct(before):
            numbers[before == old] = change(old)

    def _number(self, found: Iterable[WritePlace]) -> int:
        places = tuple(sorted(found))
        if places not in self._numbers:
            if len(places) > MAX_PLACES or len(self.known) >= MAX_PLACE_SETS:
                return _TOO_MANY
            self._numbers[places] = len(self.known)
            self.known += places, tuple(replace(it, is_old=True) for it in places)
        return self._numbers[places]


def _pages_in(runs: _PlacedRuns) -> Pages:
    return pages_of(union([np.array(list(runs), np.int64)]))
