"""Connects `RemoteAccess` to the workers' boards, the frames and the links."""

from __future__ import annotations

import time

import numpy as np
import numpy.typing as npt

from dsm._native import OP_REMOTE_LOAD, OP_REMOTE_STORE, Board, ffi
from dsm.coherence.messages import RemoteAnswer, RemoteRequest
from dsm.coherence.remote import RemoteAccess, RemoteCall
from dsm.errors import Status
from dsm.manager.link import Link
from dsm.manager.membership import Membership
from dsm.manager.pages import SLOT_BITS, PageDriver
from dsm.wire.membership import MetaKind

_KINDS = {RemoteRequest: MetaKind.ASK_REMOTE, RemoteAnswer: MetaKind.REMOTE}


class RemoteDriver:
    """Serves the remote accesses of this node's workers, and those of other nodes."""

    def __init__(self, board: Board, members: Membership, pages: PageDriver) -> None:
        self._board = board
        self._members = members
        self._pages = pages
        self.access = RemoteAccess(pages.engine, self._memory, self._send, pages.wake)
        pages.calls[OP_REMOTE_LOAD] = pages.calls[OP_REMOTE_STORE] = self._called
        members.on(MetaKind.ASK_REMOTE, self._asked)
        members.on(MetaKind.REMOTE, self._answered)

    def abandon(self, worker: int) -> float:
        """Stop using the board of a worker that has ended; return the seconds until its stores expire."""
        expires = self.access.abandon(lambda waiter: waiter >> SLOT_BITS == worker)
        return max(0, expires - time.monotonic_ns()) / 1e9

    def _called(self, op: int, region: int, _: int, count: int, size: int, waiter: int, worker: int) -> None:
        area = self._board.remote_area(worker)
        fits = area and count <= len(area.offsets) and 0 < count * size <= len(area.rows)
        if not fits or not self._is_direct(region):
            self._pages.wake(waiter, Status.CANCELLED)
            return
        offsets = np.frombuffer(ffi.buffer(area.offsets), np.int64, count).copy()
        rows = np.frombuffer(ffi.buffer(area.rows), f"V{size}", count)
        served = np.frombuffer(ffi.buffer(area.served), np.bool_, count)
        call = RemoteCall(waiter, region, op == OP_REMOTE_STORE, offsets, rows, served)
        self.access.begin(call, time.monotonic_ns())

    def _asked(self, link: Link, _number: int, request: RemoteRequest) -> None:
        self.access.serve(link.node, request, time.monotonic_ns())

    def _answered(self, link: Link, _number: int, answer: RemoteAnswer) -> None:
        self.access.answered(link.node, answer, time.monotonic_ns())

    def _is_direct(self, region: int) -> bool:
        """Return whether a region's frames are in memory, and need no accounting before an access."""
        frames = self._pages.frames.get(region)
        if frames is None or self._pages.gate is not None:
            return False
        return not (frames.on_disk or frames.sheddings or frames.failed)

    def _memory(self, region: int, size: int) -> npt.NDArray[np.void] | None:
        if not self._is_direct(region):
            return None
        frames = self._pages.frames[region]
        view = frames.view(0, frames.region.pages)
        return np.ndarray(len(view) - size + 1, f"V{size}", view, strides=(1,))

    def _send(self, node: int, message: RemoteRequest | RemoteAnswer) -> None:
        if link := self._members.reach(node):
            self._members.send(link, _KINDS[type(message)], message)
            link.flush()
