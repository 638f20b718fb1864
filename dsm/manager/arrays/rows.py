"""Connects `RowService` to the workers' control blocks, the frames, the memory limit and the links."""

import time
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm._native import OP_LOAD_ROWS, OP_WRITE_ROWS, ffi, lib
from dsm.errors import Status, WireError
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.peers.link import Link
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.coherence.rows.base import (
    PIECE,
    SERVED,
    STORE,
    Batch,
    Flags,
    Pieces,
    RowError,
    count_items,
    parse_operation,
)
from dsm.protocol.coherence.rows.service import RowService
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.vector_time import Time
from dsm.protocol.wire.membership import MetaKind

_KINDS = {RowRequest: MetaKind.ASK_ROWS, RowAnswer: MetaKind.ROWS}


def _native(pieces: Pieces) -> tuple[Any, int]:
    """Return the address and number of pieces."""
    return ffi.from_buffer("struct dsm_piece[]", pieces), len(pieces)


def _add_with_numpy(frames: Any, batch: Batch, pieces: Pieces) -> None:
    """Add values for whose dtypes C has no loop."""
    item, value = map(np.dtype, batch.operation.name.split())
    counts = pieces["count"].astype(np.int64)
    within = np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts)
    by_offset = np.ndarray(len(frames) - item.itemsize + 1, item, frames, strides=(1,))
    values = np.frombuffer(batch.data, value)[pieces["at"].repeat(counts) + within]
    with np.errstate(all="ignore"):
        np.add.at(by_offset, pieces["offset"].repeat(counts) + within * item.itemsize, values)


class RowDriver:
    """The `RowBackend` of a manager."""

    def __init__(
        self, core: Core, pages: PageDriver, release: ReleaseDriver, residency: ResidencyDriver
    ) -> None:
        self._core = core
        self._pages = pages
        self._release = release
        self._residency = residency
        self.service = RowService(pages.engine, self)
        pages.handle_calls({OP_LOAD_ROWS: self._called, OP_WRITE_ROWS: self._called})
        core.members.on(MetaKind.ASK_ROWS, self._asked)
        core.members.on(MetaKind.ROWS, self._answered)
        core.loop.before_wait.append(self._schedule)

    def abandon(self, worker: int) -> bool:
        """End a dead worker's batch if that is safe; return whether it has ended."""
        for batch in list(self.service.waiting):
            if batch.waiter is not None and batch.waiter >> SLOT_BITS == worker:
                self.service.abandon(batch)
                return batch.is_over
        return True

    # -- events --------------------------------------------------------------------------------------------

    def _called(self, op: int, region: int, _: int, count: int, size: int, waiter: int, worker: int) -> None:
        area = self._core.control_block.row_area(worker)
        operation = parse_operation(ffi.string(area.operation).decode("latin-1")) if area else None
        if operation and count <= lib.DSM_BATCH_PIECES and size * operation.value_bytes <= len(area.data):
            pieces = np.frombuffer(bytearray(ffi.buffer(area.pieces, count * PIECE.itemsize)), PIECE)
            data = memoryview(ffi.buffer(area.data, size * operation.value_bytes))
            if self._is_valid(batch := Batch(region, operation, pieces, data, waiter)):
                self.service.call(batch)
                self.service.advance()
                return
        self._pages.waiters.wake(waiter, Status.USAGE)

    def _asked(self, link: Link, _number: int, request: RowRequest) -> None:
        operation = parse_operation(request.operation)
        if operation and len(request.pieces) % PIECE.itemsize == 0:
            pieces = np.frombuffer(bytearray(request.pieces), PIECE)
            nbytes = lib.dsm_pieces_renumber(*_native(pieces)) * operation.value_bytes
            if nbytes <= lib.DSM_BATCH_BYTES and len(request.data) == nbytes * operation.writes:
                data = request.data if operation.writes else np.empty(nbytes, np.uint8).data
                batch = Batch(request.region, operation, pieces, data, expires=request.deadline)
                if self._is_valid(batch):
                    self.service.serve(link.node, request.number, request.time, batch)
                    return
        raise WireError(f"node {link.node} asked for invalid rows of region {request.region}")

    def _is_valid(self, batch: Batch) -> bool:
        """Check the pieces of a batch, unless its region was destroyed."""
        frames, operation = self._pages.frames.get(batch.region), batch.operation
        sizes = operation.item_bytes, len(batch.data) // operation.value_bytes
        return not frames or bool(lib.dsm_pieces_fit(*_native(batch.pieces), frames.region.size, *sizes))

    def _answered(self, link: Link, _number: int, answer: RowAnswer) -> None:
        self.service.requester.answered(link.node, answer)
        self.service.advance()

    def _schedule(self) -> None:
        if self.service.waiting and (self._pages.updates.is_behind or self._pages.engine.dead):
            self._pages.updates.watch()  # rounds and resets end in C
        if self.service.waiting and self.service.can_advance:
            self._core.loop.call_later(0, self.service.advance)

    # -- memory --------------------------------------------------------------------------------------------

    def access(self, batch: Batch, pieces: Pieces) -> None:
        """Perform the batch's operation on the frames of some pieces."""
        frames, data = self._pages.frames[batch.region], ffi.from_buffer(batch.data)
        if frames.on_disk:
            for page in set((pieces["offset"] // frames.page_size).tolist()):
                frames.view(page, 1)  # prepares the frame
        engine = self._pages.engine
        if batch.operation.adds:
            self._release.take_changes()
        region = engine.regions[batch.region]
        native = region.native if isinstance(region, UpdateRegion) else None
        if native and batch.operation.writes:
            widths = ffi.cast("uint8_t *", native.page_widths)
            lib.dsm_pieces_note_widths(
                *_native(pieces), batch.operation.item_bytes, widths, native.page_shift
            )
        if batch.operation is STORE and batch.region in engine.fence.checked:
            lib.dsm_store_pieces(self._pages.updates.native, native, *_native(pieces), data)
        elif not batch.operation.adds:
            lib.dsm_pieces_copy(*_native(pieces), frames.address, data, batch.operation.writes)
        elif not lib.dsm_pieces_add(*_native(pieces), frames.address, data, batch.operation.name.encode()):
            _add_with_numpy(ffi.buffer(ffi.cast("char *", frames.address), frames.region.size), batch, pieces)

    def pack(self, batch: Batch, pieces: Pieces) -> memoryview:
        """Return the data of some pieces without gaps, for the next message."""
        size, items = batch.operation.value_bytes, count_items(pieces)
        if batch.waiter is not None:  # the caller's node counts both directions
            self._pages.access.count_moved(batch.region, items * size)
        if items:
            (_, first, _, _), (_, last, count, _) = pieces.item(0), pieces.item(-1)
            if last + count - first == items:  # there are no gaps, as with a sorted index
                return batch.data[first * size : (first + items) * size]
        packed = np.empty(items * size, np.uint8).data
        lib.dsm_pieces_pack(*_native(pieces), size, ffi.from_buffer(batch.data), ffi.from_buffer(packed))
        return packed

    def unpack(self, batch: Batch, pieces: Pieces, packed: memoryview) -> None:
        """Copy loaded bytes into the batch's data."""
        self._pages.access.count_moved(batch.region, len(packed))
        lib.dsm_pieces_unpack(*_native(pieces), ffi.from_buffer(batch.data), ffi.from_buffer(packed))

    def has_memory(self, region: int, pieces: Pieces) -> Flags | bool:
        """Return which pieces are in open sections, or need no new memory (ordering rule 56)."""
        frames = self._pages.frames[region]
        if frames.failed or not self._pages.gate:
            return not frames.failed
        pages = pieces["offset"] // frames.page_size
        flags = self._pages.are_open(region, pieces["offset"])
        if not frames.on_disk:
            starts = frames.address + pieces["offset"][~flags]
            resident = np.empty(len(starts), np.bool_)
            addresses = ffi.from_buffer("uint64_t[]", starts)
            lib.dsm_rows_resident(addresses, len(starts), ffi.from_buffer("uint8_t[]", resident))
            flags[~flags] = resident
        return flags & ~frames.is_shed[pages] if frames.sheddings else flags

    def admit(self, region: int, page: int, write: bool, then: Callable[[RowError | None], None]) -> None:
        """Make room for the section of a page."""

        def refused(reason: str) -> None:
            then(RowError(Status.LIMIT, self._pages.engine.node, reason))

        self._residency.open_section(region, page, write, lambda: then(None), refused)

    # -- the engine ----------------------------------------------------------------------------------------

    def clock(self) -> int:
        """Return this node's monotonic time in nanoseconds."""
        return time.monotonic_ns()

    def is_cancelled(self, batch: Batch) -> bool:
        """Return whether a call's thread has stopped waiting for it."""
        assert batch.waiter is not None
        return bool(self._core.control_block.row_area(batch.waiter >> SLOT_BITS).is_cancelled)

    def fetch(self, region: int, page: int, write: bool, then: Callable[[RowError | None], None]) -> None:
        """Prefetch a page."""
        engine = self._pages.engine

        def ended(status: int, result: int) -> None:
            then(RowError(status, result - 1 if result else engine.node) if status else None)

        engine.prefetch(region, page, 1, write, self._pages.waiters.own_waiter(ended), time.monotonic_ns())
        self._pages.perform()

    def run(self, step: Callable[[], None]) -> None:
        """Run a step in the engine, and perform its effects."""
        self._pages.run(step)

    def is_settled(self) -> bool:
        """Return whether all effects have been performed."""
        return not self._pages.engine.effects

    def release(self, then: Callable[[], None]) -> None:
        """Perform a memory release."""
        self._release.release(lambda _: then())

    def acquire(self, time: Time, then: Callable[[], None]) -> None:
        """Perform an acquire."""
        self._release.acquire(time, then)

    # -- results -------------------------------------------------------------------------------------------

    def send(self, node: int, message: RowRequest | RowAnswer) -> bool:
        """Send a message; return False if the link has closed."""
        if link := self._core.members.reach(node):
            self._core.members.send_data(link, _KINDS[type(message)], message)
        return link is not None

    def wake(self, batch: Batch, error: RowError | None) -> None:
        """End the call of a thread."""
        waiter = batch.waiter
        assert waiter is not None
        if error is None:
            if batch.operation.may_decline:
                self._report_declined(batch, waiter >> SLOT_BITS)
            self._pages.waiters.wake(waiter, Status.OK)
        elif error.status == Status.LIMIT:
            self._pages.waiters.refuse(waiter, error.reason)
        else:
            self._pages.waiters.wake(waiter, error.status, error.node)

    def _report_declined(self, batch: Batch, worker: int) -> None:
        area, is_served = self._core.control_block.row_area(worker), batch.routes == SERVED
        region = self._pages.engine.regions.get(batch.region)
        ffi.memmove(area.served, is_served, len(is_served))
        area.may_be_stale = isinstance(region, UpdateRegion)
