"""Tracks which ranks can write to each page, and at which source lines they got that access.

The workers log this in their control blocks (``dsm/_native/worker/signal_safe/races/write_log.c``).
"""

from __future__ import annotations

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
from dsm.protocol.coherence.release.runs import distinct
from dsm.protocol.wire.races import MAX_PATH_LENGTH, MAX_PLACE_SETS, MAX_PLACES, Places, WritePlace

_HEAD_WORDS = 5
_SAME_STACK = 0xFFFFFFFF
#: In `WritePlaces.known`, 0 means no places and 1 means too many.  The other numbers come in pairs, and the
#: odd one marks old places.
_TOO_MANY = 1


@dataclass
class _WorkerLog:
    native: Any
    #: Slot of a stack -> the number of its place.
    slots: dict[int, int]
    #: The number for the worker's latest remote store.
    remote_store: int = _TOO_MANY


class WritePlaces:
    """The places of this node's writable pages."""

    def __init__(self, core: Core, pages: PageDriver) -> None:
        self._core = core
        self._frames = pages.frames
        #: The sets of places, by number.
        self.known: list[Places] = [(), ()]
        self._numbers: dict[Places, int] = {}
        #: Region -> such a number for each page.
        self._tables: dict[int, npt.NDArray[np.uint16]] = {}
        self._checked = pages.engine.fence.checked
        #: The parts of these tables that `mark_old` must change.
        self._recent: list[npt.NDArray[np.uint16]] = []
        self._logs: dict[WorkerSession, _WorkerLog] = {}
        self._buffer = ffi.new("uint32_t[]", lib.DSM_WRITE_LOG_WORDS)
        core.sessions.on_workers_changed.subscribe(self._open_logs)
        core.sessions.on_leaving.subscribe(lambda session: self._read(session, self._logs.pop(session)))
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
                self._logs[session] = _WorkerLog(log, {})

    def update(self) -> None:
        """Read the workers' logs."""
        for session, log in self._logs.items():
            self._read(session, log)

    def _read(self, session: WorkerSession, log: _WorkerLog) -> None:
        at, end = 0, lib.dsm_write_log_take(log.native, self._buffer)
        words = ffi.unpack(self._buffer, end) if end else []
        while at + _HEAD_WORDS <= end:
            region, page, count, slot, length = words[at : at + _HEAD_WORDS]
            at += _HEAD_WORDS
            if length != _SAME_STACK:
                file, line = program_line(ffi.buffer(self._buffer)[4 * at : 4 * (at + length)])
                log.slots[slot] = self._number((WritePlace(session.rank, file[-MAX_PATH_LENGTH:], line),))
                at += length
            if not count:
                log.remote_store = log.slots.get(slot, _TOO_MANY)
            elif region in self._frames:
                numbers = self.table(region)[page : page + count]
                self._add(numbers, log.slots.get(slot, _TOO_MANY))
                if region in self._checked:
                    self._recent.append(numbers)

    def mark_old(self) -> None:
        """Note a release of the update protocol, after which pages stay writable."""
        for numbers in self._recent:
            numbers |= 1
        self._recent.clear()

    def _add(self, numbers: npt.NDArray[np.uint16], new: int) -> None:
        if not np.count_nonzero(numbers):
            numbers.fill(new)
            return
        for old in distinct(numbers.astype(np.int64)):
            ranks = {it.rank for it in self.known[new]}
            kept = [it for it in self.known[old] if not (it.is_old and it.rank in ranks)]
            first_of_rank = {it.rank: it for it in (*self.known[new], *kept)}
            places = tuple(sorted({*kept, *self.known[new]}))
            if len(places) > MAX_PLACES:
                places = tuple(sorted(first_of_rank.values()))
            numbers[numbers == old] = _TOO_MANY if _TOO_MANY in (old, new) else self._number(places)

    def _number(self, places: Places) -> int:
        if places not in self._numbers:
            if len(places) > MAX_PLACES or len(self.known) >= MAX_PLACE_SETS:
                return _TOO_MANY
            self._numbers[places] = len(self.known)
            self.known += places, tuple(replace(it, is_old=True) for it in places)
        return self._numbers[places]
