"""Allocates and maps the blocks of data objects in a worker.  The coordinator frees them."""

import contextlib
import os
import socket
from collections.abc import Callable

import numpy as np

from dsm import _native
from dsm.base.limits import OBJECT_DIRECT_BYTES, OBJECT_STREAM_BYTES, OBJECT_STREAM_TIMEOUT_S
from dsm.errors import ClosedError, FullError, PageLostError, PeerError, UnknownNameError, UsageError
from dsm.protocol.wire import control
from dsm.protocol.wire.address import parse_address
from dsm.protocol.wire.handshake import NONCE_BYTES, StreamHandshake
from dsm.services.protocol.wire.store.objects import (
    ALIGNMENT,
    STREAM_REQUEST,
    Action,
    ObjectBlock,
    ObjectRecord,
    worker_proof,
)
from dsm.services.store.objects.memory import ObjectMemory
from dsm.services.store.objects.pools import RegistrationFunctions
from dsm.services.worker.heaps.heap import Heap, HeapTable
from dsm.services.worker.store.registrations import Registrations
from dsm.system.network.sockets import authenticate, limit_waits, tune
from dsm.worker.arrays import paging
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.runtime import region_labels
from dsm.worker.runtime.attachment import Attachment

#: A copy fetches this many bytes at a time.
_STEP_BYTES = 64 << 20


class MappedObject(ObjectMemory):
    """An object in shared memory.  If its region has replicas, `release` is `Node.release`."""

    def __init__(self, view: memoryview, regions: RegionTable, release: Callable[[], None] | None) -> None:
        super().__init__(view)
        self._regions = regions
        self._release = release

    def protect(self) -> None:
        if self._release is not None:
            self._release()

    def _copy(self, target: memoryview, source: memoryview, write: bool) -> None:
        to, origin = np.asarray(target), np.asarray(source)
        step, done = _STEP_BYTES, 0
        if np.may_share_memory(to, origin):
            step = len(to)
        elif not write and len(to) >= OBJECT_STREAM_BYTES:
            done = self._stream(target, source)
        for start in range(done, len(to), step):
            piece = slice(start, start + step)
            paging.prefetch((to if write else origin)[piece], self._regions, write)
            to[piece] = origin[piece]
        self._regions._attachment.raiser.check()

    def _stream(self, target: memoryview, source: memoryview) -> int:
        """Stream from the object's node, and return the number of bytes read."""
        attachment, done = self._regions._attachment, 0
        region, offset = paging.region_of(np.asarray(source), self._regions) or (None, 0)
        if region is None or region.options.home == attachment.node_id:
            return 0
        if region.options.replicas:  # a stream could reveal bytes that no backup has
            return 0
        if attachment.attached.tls:  # workers have no key, so the pages take the encrypted links
            return 0
        peer, _ = attachment.session.call(control.LocateNode(int(region.options.home)), control.NodeAddress)
        if not peer.address:
            return 0
        with (
            contextlib.suppress(OSError, PeerError),  # fetching the remaining pages reports any real failure
            socket.create_connection(parse_address(peer.address), OBJECT_STREAM_TIMEOUT_S) as sock,
        ):
            tune(sock)
            authenticate(sock, StreamHandshake(attachment.attached.store_key, os.urandom(NONCE_BYTES)))
            sock.sendall(STREAM_REQUEST.pack(region.number, offset, len(target)))
            limit_waits(sock, OBJECT_STREAM_TIMEOUT_S)
            while done < len(target) and (count := sock.recv_into(target[done:][:OBJECT_STREAM_BYTES])):
                done += count
        # Without its node, this process has no reference, so the bytes may belong to a newer object.
        return 0 if attachment.closed or attachment.lost else done

    def _atomic(self, action: Action, word: memoryview, operands: tuple[int, ...]) -> int:
        address = np.asarray(word).ctypes.data
        if address % 8:
            raise UsageError(f"{action} needs an aligned window of 8 bytes")
        paging.prefetch(np.asarray(word), self._regions, True)
        function = _native.lib.dsm_fetch_add if action == "fetch_add" else _native.lib.dsm_compare_exchange
        old: int = function(address, *operands)
        self._regions._attachment.raiser.check()
        return old


class ObjectHeaps:
    """A worker's `dsm.services.store.objects.memory.ClusterMemory`."""

    def __init__(
        self, attachment: Attachment, regions: RegionTable, heaps: HeapTable, pins: paging.PinTable
    ) -> None:
        self.registrations = Registrations(attachment, regions, pins)
        self._attachment = attachment
        self._regions = regions
        self._heaps = heaps

    def proof(self, session: int) -> bytes:
        """Return the proof that a session belongs to a worker."""
        return worker_proof(self._attachment.attached.store_key, session)

    def refusal(self, data: memoryview) -> str:
        """Return why an object that wraps `data` must refuse writes; empty unless its region has a writer."""
        found = paging.region_of(np.asarray(data), self._regions)
        if found is None or found[0].options.writer is None:
            return ""
        return str(region_labels.store_refused(found[0].number, advice="Write to the array itself there"))

    def heap(self, number: int) -> Heap:
        """Return the heap of a pool."""
        return self._heaps.find(number)

    def register_with(self, heap: int, functions: RegistrationFunctions) -> None:
        """Register a pool's memory from now on.  An eager pool begins with the extent that it has."""
        options = self.heap(heap).options
        self.registrations.set_functions(heap, functions, options.kind == "eager")
        if options.kind == "eager" and options.manager == "pooled":
            with contextlib.suppress(FullError):  # the next object's extent is then the first
                block, _ = self.allocate(heap, ALIGNMENT)  # this maps it
                try:
                    self.registrations.note_mapped(block)
                finally:
                    self.heap(heap)._memory.free(block.node, block.address, block.nbytes)

    def allocate(self, heap: int, nbytes: int) -> tuple[ObjectBlock, bool]:
        """Allocate a block; return it and whether it is fresh (already zeroed)."""
        try:
            found = self.heap(heap)
            found._check_size(nbytes)
            options = found.options
            # Zeroing a reused block would give memory to all of its pages.
            large = nbytes >= OBJECT_DIRECT_BYTES and options.kind == "lazy" and not options.max_bytes
            if direct := large or options.manager == "direct":
                address, fresh = found.alloc(nbytes, manager="direct").address, True
            else:  # bypass the block cache, because the block will not return to it
                allocated = found._memory.allocate(nbytes, ALIGNMENT)
                address, fresh = allocated.address, allocated.fresh
            region, _ = found._memory.region_of(address)
        except ClosedError, UnknownNameError:
            raise ClosedError("cannot use the pool: it was closed. Start it again with pool(name)") from None
        return ObjectBlock(heap, self._attachment.node_id, region.number, address, nbytes, direct), fresh

    def zero(self, block: ObjectBlock, fresh: bool) -> None:
        """Fill a block with zeros.  If it is fresh, only check that its first page has not been lost."""
        if block.direct:
            return
        array = np.asarray(self._view(block))[: 1 if fresh else None]
        paging.prefetch(array, self._regions, True)
        array[:] = 0
        self._attachment.raiser.check()

    def allocate_zeros(self, heap: int, nbytes: int) -> ObjectBlock:
        """Allocate a zeroed block.  Skip blocks with lost pages, leaving them allocated to prevent reuse."""
        while True:
            block, fresh = self.allocate(heap, nbytes)
            try:
                self.zero(block, fresh)
            except PageLostError:
                continue
            except BaseException:
                self.heap(heap)._memory.free(block.node, block.address, nbytes)
                raise
            if not fresh and (release := self._release_for(block)):
                release()
            return block

    def map(self, record: ObjectRecord) -> MappedObject:
        """Return the memory of an object.  The caller must keep the object alive."""
        assert record.block is not None
        self.registrations.note_mapped(record.block)
        view = self._view(record.block)[record.block.nbytes - record.size :]
        return MappedObject(view, self._regions, self._release_for(record.block))

    def _release_for(self, block: ObjectBlock) -> Callable[[], None] | None:
        return self._heaps._context.release if self._region(block).options.replicas else None

    def _region(self, block: ObjectBlock) -> Region:
        return self._regions.get(block.region) or self._regions.open(block.region)

    def _view(self, block: ObjectBlock) -> memoryview:
        region = self._region(block)
        return region.buffer[block.address - region.address :][: block.nbytes]
