"""Connects `RemoteAccess` to the workers' control blocks, the frames and the links."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from dsm._native import OP_REMOTE_LOAD, OP_REMOTE_STORE, ffi, lib
from dsm.errors import Status
from dsm.manager.core import Core
from dsm.manager.eviction.memory_limit import MemoryLimit
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.peers.link import Link
from dsm.protocol.coherence.messages import RemoteAnswer, RemoteRequest
from dsm.protocol.coherence.remote_access import Numbers, RemoteAccess, RowCall
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.wire.membership import MetaKind

_KINDS = {RemoteRequest: MetaKind.ASK_REMOTE, RemoteAnswer: MetaKind.REMOTE}


class _FrameRows(NamedTuple):
    """The `RowMemory` of the frames at `address`."""

    address: int
    size: int
    #: Returns which offsets are in open sections (ordering rule 68).  None if the node is not gated.
    are_open: Callable[[Numbers], npt.NDArray[np.bool_]] | None

    def accessible(self, offsets: Numbers) -> npt.NDArray[np.bool_]:
        if self.are_open is None:
            return np.ones(len(offsets), np.bool_)
        flags = self.are_open(offsets) & self.are_open(offsets + self.size - 1)
        resident = np.empty(len(closed := np.flatnonzero(~flags)), np.bool_)
        lib.dsm_rows_resident(*self._locate(offsets[closed]), ffi.from_buffer("uint8_t[]", resident))
        flags[closed] = resident
        return flags

    def load(self, offsets: Numbers) -> npt.NDArray[np.void]:
        rows = np.empty(len(offsets), f"V{self.size}")
        lib.dsm_rows_copy(*self._locate(offsets), ffi.from_buffer("uint8_t[]", rows), False, ffi.NULL)
        return rows

    def store(self, offsets: Numbers, rows: npt.NDArray[np.void]) -> None:
        lib.dsm_rows_copy(*self._locate(offsets), ffi.from_buffer("uint8_t[]", rows), True, ffi.NULL)

    def _locate(self, offsets: Numbers) -> tuple[Any, int, int]:
        return ffi.from_buffer("uint64_t[]", self.address + offsets), len(offsets), self.size


class RemoteDriver:
    """Serves the remote accesses of this node's workers, and those of other nodes."""

    def __init__(self, core: Core, pages: PageDriver, memory_limit: MemoryLimit) -> None:
        self._control_block = core.control_block
        self._members = core.members
        self._pages = pages
        self._memory_limit = memory_limit
        self.access = RemoteAccess(pages.engine, self._memory, self._room, self._send, pages.waiters.wake)
        pages.handle_calls({OP_REMOTE_LOAD: self._called, OP_REMOTE_STORE: self._called})
        core.members.on(MetaKind.ASK_REMOTE, self._asked)
        core.members.on(MetaKind.REMOTE, self._answered)

    def abandon(self, worker: int) -> float:
        """Stop using an ended worker's control block; return the seconds until its stores expire."""
        expires = self.access.abandon(lambda waiter: waiter >> SLOT_BITS == worker)
        return max(0, expires - time.monotonic_ns()) / 1e9

    def _called(self, op: int, region: int, _: int, count: int, size: int, waiter: int, worker: int) -> None:
        area = self._control_block.remote_area(worker)
        fits = area and count <= len(area.offsets) and 0 < count * size <= len(area.rows)
        if not fits:
            self._pages.waiters.wake(waiter, Status.CANCELLED)
            return
        offsets = np.frombuffer(ffi.buffer(area.offsets), np.int64, count).copy()
        rows = np.frombuffer(ffi.buffer(area.rows), f"V{size}", count)
        served = np.frombuffer(ffi.buffer(area.served), np.bool_, count)
        area.may_be_stale = isinstance(self._pages.engine.regions.get(region), UpdateRegion)
        call = RowCall(waiter, region, op == OP_REMOTE_STORE, offsets, rows, served)
        self.access.begin(call, time.monotonic_ns())

    def _asked(self, link: Link, _number: int, request: RemoteRequest) -> None:
        self.access.serve(link.node, request, time.monotonic_ns())

    def _answered(self, link: Link, _number: int, answer: RemoteAnswer) -> None:
        self.access.answered(link.node, answer, time.monotonic_ns())

    def _memory(self, region: int, size: int) -> _FrameRows | None:
        frames = self._pages.frames[region]
        if frames.on_disk or frames.sheddings or frames.failed:
            return None
        are_open = partial(self._pages.are_open, region) if self._pages.gate else None
        return _FrameRows(frames.address, size, are_open)

    def _room(self) -> int:
        """Return the bytes that fit without eviction, which keeps up to a quarter of the target free."""
        return self._memory_limit.target * 3 // 4 - self._memory_limit.used()

    def _send(self, node: int, message: RemoteRequest | RemoteAnswer) -> None:
        if link := self._members.reach(node):
            self._members.send_data(link, _KINDS[type(message)], message)
