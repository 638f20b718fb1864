"""Carries out the requests of one client of a lease server.

Requests are handled in order, one at a time.  If a request must wait for memory, for a move or for the
cluster, later requests on that connection wait too.  `dsm.server.channel` handles the socket, and
`dsm.server.leases` keeps the state of the leases.
"""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from dsm.base.limits import HANDSHAKE_TIMEOUT_S, LEASE_COPY_BYTES, MAX_LEASE_UNREAD_BYTES
from dsm.errors import DSMError, UnknownLeaseError, WireError, status_of
from dsm.server.channel import Channel, ServerContext, Upload, ended_in_set
from dsm.server.cluster_leases import check_range
from dsm.server.leases import CleaningError, MovingError, checked_count
from dsm.server.loop_calls import now_ms
from dsm.services.protocol.leases.lease_token import random_id
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import (
    KEYS,
    REPLY,
    REQUEST,
    REQUEST_BYTES,
    LeaseHandshake,
    LeaseOp,
)
from dsm.system.log import logger

if TYPE_CHECKING:
    from dsm.services.worker.leases.lease import Lease

#: The cost of a request that transfers no data, expressed as the number of bytes that could be transferred in
#: the same time.
_REQUEST_COST: Final = 4096

_GET = int(LeaseOp.GET)
_SET = int(LeaseOp.SET)
_unpack = REQUEST.unpack_from
_pack = REPLY.pack


@dataclass(slots=True)
class RequestHeader:
    """The header of a request, with its fields in the same order as in `REQUEST`."""

    op: int
    flags: int
    zero: int
    number: int
    payload: int
    offset: int
    count: int
    token: bytes


class ClientConnection(Channel):
    """A client and its requests."""

    __slots__ = ("_found",)

    def __init__(
        self, context: ServerContext, sock: socket.socket, name: str, handshake: LeaseHandshake
    ) -> None:
        super().__init__(context, sock, name, handshake)
        #: The token of the waiting request, and the result of looking it up in the cluster: a lease or an
        #: error.
        self._found: tuple[bytes, Lease | DSMError] | None = None

    def _handle(self, buffer: memoryview, end: int) -> None:
        """Handle the requests in the buffer; save incomplete and waiting requests in `_rest`.

        Most requests are short GETs and SETs of leases that this server knows.  They are handled in this
        loop, and their replies are sent together; `_request` handles all others.
        """
        context = self._context
        leases, memory, base = context.leases, context.memory.view, context.memory.address
        readable, writable = leases.readable, leases.writable
        now = now_ms()
        out: list[bytes] = []
        size = 0
        gets = sets = 0
        position = 0
        most = min(MAX_LEASE_UNREAD_BYTES, self._burst_ends - context.bytes_out)
        while end - position >= REQUEST_BYTES:
            op, flags, zero, number, payload, offset, count, token = _unpack(buffer, position)
            if op == _GET:
                allocation = readable.get(token)
                if (
                    allocation is not None
                    and count <= LEASE_COPY_BYTES
                    and offset + count <= allocation.nbytes
                    and now < allocation.deadline_ms
                    and not (payload or flags or zero)
                ):
                    start = allocation.address - base + offset
                    out.append(_pack(_GET, 0, 0, number, count, count, allocation.deadline_ms - now))
                    out.append(bytes(memory[start : start + count]))
                    position += REQUEST_BYTES
                    gets += 1
                    size += count + 32
                    if size > most:
                        break
                    continue
            elif op == _SET:
                allocation = writable.get(token)
                first = position + REQUEST_BYTES
                if (
                    allocation is not None
                    and payload == count <= end - first
                    and offset + count <= allocation.nbytes
                    and now < allocation.deadline_ms
                    and not (flags or zero)
                ):
                    start = allocation.address - base + offset
                    position = first + count
                    memory[start : start + count] = buffer[first:position]
                    if offset < allocation.low:
                        allocation.low = offset
                    if offset + count > allocation.high:
                        allocation.high = offset + count
                    out.append(_pack(_SET, 0, 0, number, 0, count, allocation.deadline_ms - now))
                    sets += 1
                    size += 32
                    continue
            if out:
                self._send(out)
                out, size = [], 0
                if self._queue:
                    break
            context.gets += gets
            context.sets += sets
            gets = sets = 0
            taken = self._request(buffer, position, end, now)
            if self.closed or self._refused:
                return
            position += taken
            self._burst_ends -= _REQUEST_COST
            most = min(MAX_LEASE_UNREAD_BYTES, self._burst_ends - context.bytes_out)
            if not taken or self._waiting or self._upload is not None or self._queue or most <= 0:
                break
        context.gets += gets
        context.sets += sets
        if position < end:
            self._rest = bytes(buffer[position:end])
        if out:
            self._send(out)
        if not self.closed and (self._waiting or self._queue or len(self._rest) >= REQUEST_BYTES):
            self._watch()

    def _request(self, buffer: memoryview, position: int, end: int, now: int) -> int:
        """Handle one request; return the bytes consumed, or 0 if the request must wait or was refused."""
        request = RequestHeader(*_unpack(buffer, position))
        payload = buffer[position + REQUEST_BYTES : end]
        context = self._context
        op = request.op
        try:
            wire.check_request(
                op, request.flags, request.zero, request.payload, request.offset, request.count
            )
            if op == _SET:
                return self._set(request, payload, now)
            if op == _GET:
                self._get(request, now)
            elif op == LeaseOp.STORE and context.gateway is not None:
                sock = socket.socket(fileno=self.sock.detach())
                self.close("")
                context.gateway.take(sock, request.number)
            elif op == LeaseOp.LIST and context.cluster is not None:
                listing = context.cluster.list_leases
                number, skip, most = request.number, request.offset, request.count
                self._run_in_cluster(op, number, lambda: listing(self, number, skip, most))
            else:
                self._send([self._reply(request, now)])
        except WireError as error:
            return self._refuse(request, error)
        except CleaningError:
            self._waiting = True
            context.leases.waiting_for_memory.append(self.resume)
            return 0
        except MovingError:
            self._waiting = True
            context.leases.waiting_for_move.append(self.resume)
            return 0
        except UnknownLeaseError as error:
            return self._try_cluster(request, payload, error)
        except DSMError as error:
            return self._reject(request, payload, error)
        return REQUEST_BYTES

    def _reply(self, request: RequestHeader, now: int) -> bytes:
        """Carry out a request that transfers no data; return the reply."""
        leases = self._context.leases
        op, number, token = request.op, request.number, request.token
        if op == LeaseOp.LEASE:
            random = os.urandom(48)
            identity, write_key, read_key = random_id(random[:16]), random[16:32], random[32:]
            leases.lease(now, request.count, request.offset, identity, write_key, read_key)
            keys = KEYS.pack(identity, write_key, read_key)
            return wire.reply(op, number, keys, request.count, request.offset)
        if op == LeaseOp.RENEW:
            nbytes = leases.renew(token, now, request.offset).nbytes
            return wire.reply(op, number, b"", nbytes, request.offset)
        if op == LeaseOp.RELEASE:
            return wire.reply(op, number, b"", leases.release(token, now).nbytes)
        if op == LeaseOp.INFO:
            allocation = leases.find(token, now)
            record = leases.table.find(token[:16], token[16:], now)
            row = leases.row(record, now, token in leases.writable)
            return wire.reply(op, number, row.pack(), allocation.nbytes, row.remaining_ms)
        if op == LeaseOp.FIGURES:
            return wire.reply(op, number, wire.pack_figures(self._context.figures()))
        return wire.reply(op, number, b"", wire.VERSION)

    def _get(self, request: RequestHeader, now: int) -> None:
        """Reply to a GET with the requested range of the lease.  Large ranges are sent without copying."""
        context = self._context
        offset = request.offset
        allocation = context.leases.find(request.token, now)
        count = checked_count(allocation.id, allocation.nbytes, offset, request.count)
        header = _pack(_GET, 0, 0, request.number, count, count, allocation.deadline_ms - now)
        start = allocation.address - context.memory.address + offset
        view = context.memory.view[start : start + count]
        context.gets += 1
        if count <= LEASE_COPY_BYTES:
            self._send([header, bytes(view)])
            return
        context.leases.hold(allocation)
        self._queue.append((memoryview(header), None))
        self._queue.append((view, allocation))
        self._drain()

    def _set(self, request: RequestHeader, payload: memoryview, now: int) -> int:
        """Begin writing to a lease; return the number of bytes consumed."""
        memory = self._context.memory
        allocation = self._context.leases.find(request.token, now, write=True)
        checked_count(allocation.id, allocation.nbytes, request.offset, request.count)
        allocation.written(request.offset, request.count)
        start = allocation.address - memory.address + request.offset
        target, destination = memory.view[start : start + request.count], None
        if len(payload) < request.count <= LEASE_COPY_BYTES:
            target, destination = memoryview(bytearray(request.count)), target
        upload = Upload(request.number, request.count, request.payload, target, allocation, destination)
        return self._take(upload, payload)

    # -- leases of the cluster ---------------------------------------------------------------------------

    def _try_cluster(self, request: RequestHeader, payload: memoryview, unknown: UnknownLeaseError) -> int:
        """Look in the cluster for a lease that this server lacks; return the number of bytes consumed.

        The request waits until the lease is found, and then again until there is a buffer for its bytes.
        """
        context, cluster, count = self._context, self._context.cluster, request.count
        token = request.token
        if cluster is None or context.leases.has(token[: wire.ID_BYTES]):
            return self._reject(request, payload, unknown)
        found, self._found = self._found, None
        if found is None or found[0] != token:
            self._waiting = True
            cluster.run(
                "finding the lease", lambda: cluster.open(token), lambda lease: self.found(token, lease)
            )
            return 0
        lease = found[1]
        if isinstance(lease, DSMError):
            return self._reject(request, payload, lease)
        if request.op in (_GET, _SET):
            try:
                count = check_range(lease, request.op, request.offset, count)
            except DSMError as error:
                self._release_buffer()
                return self._reject(request, payload, error)
            if count > LEASE_COPY_BYTES and not self._reserve_buffer(count):
                self._found = found
                self._waiting = True
                return 0
        if request.op == _SET:
            buffer: Any = np.empty(count, "u1")  # the system allocates it as bytes arrive
            upload = Upload(request.number, count, count, memoryview(buffer), lease=(lease, request.offset))
            return self._take(upload, payload)
        op, number, offset = request.op, request.number, request.offset
        self._run_in_cluster(op, number, lambda: cluster.reply(lease, op, number, offset, count))
        return REQUEST_BYTES

    def found(self, token: bytes, lease: Lease | DSMError) -> None:
        """Retry the waiting request, now that the cluster has been searched for its lease."""
        self._found = token, lease
        self.resume()

    def _run_in_cluster(self, op: int, number: int, act: Any) -> None:
        """Carry out a request in a background thread.  The connection waits for the reply."""
        cluster = self._context.cluster
        assert cluster is not None
        self._waiting = True
        cluster.run(LeaseOp(op).name, act, lambda reply: self.replied(op, number, reply))

    def replied(self, op: int, number: int, reply: list[bytes] | DSMError) -> None:
        """Forward the cluster's reply to the client, and continue with the next request."""
        self._waiting = False
        if isinstance(reply, DSMError):
            self._context.refused += 1
            reply = [wire.error_reply(op, number, status_of(reply), str(reply))]
        elif op == _GET:
            self._context.gets += 1
        elif op == _SET:
            self._context.sets += 1
        self._send_from_cluster(reply)

    # -- payloads and errors -----------------------------------------------------------------------------

    def _take(self, upload: Upload, payload: memoryview) -> int:
        """Begin a SET with the part of its payload that has arrived; return the number of bytes consumed."""
        taken = upload.put(payload)
        if upload.remaining:
            self._upload = upload
            if upload.allocation is not None:
                self._context.receiving.add(self)
        else:
            self._complete(upload)
        return REQUEST_BYTES + taken

    def _complete(self, upload: Upload) -> None:
        context = self._context
        number = upload.number
        if upload.lease is not None:
            (lease, offset), data, cluster = upload.lease, upload.target, context.cluster
            assert cluster is not None and data is not None
            self._run_in_cluster(_SET, number, lambda: cluster.set(lease, number, offset, data))
            self._watch()
            return
        context.receiving.discard(self)
        failure, allocation = upload.failure, upload.allocation
        if allocation is not None:
            now = now_ms()
            if now < allocation.deadline_ms:
                if upload.destination is not None and upload.target is not None:
                    upload.destination[:] = upload.target
                context.sets += 1
                self._send([_pack(_SET, 0, 0, number, 0, upload.count, allocation.deadline_ms - now)])
                return
            failure = ended_in_set(allocation)
        assert failure is not None
        self._send_error(_SET, number, failure)

    def _reject(self, request: RequestHeader, payload: memoryview, error: DSMError) -> int:
        """Discard the request's payload, then reply with an error; return the number of bytes consumed."""
        if request.payload > self._context.leases.size:
            return self._refuse(request, error)
        if request.payload:
            return self._take(Upload(request.number, request.count, request.payload, failure=error), payload)
        self._send_error(request.op, request.number, error)
        return REQUEST_BYTES

    def _refuse(self, request: RequestHeader, error: DSMError) -> int:
        """Reply with an error and end the connection, because the bytes that follow cannot be interpreted."""
        self._send_error(request.op, request.number, error)
        if self._queue or self.closed:
            self.close(str(error))
            return 0
        logger.info("lease client %s: %s", self.name, error)
        # Keep discarding input for a while, because closing a socket with unread bytes would discard the
        # reply.
        self._rest, self._refused = b"", True
        self.sock.shutdown(socket.SHUT_WR)
        self._context.loop.call_later(HANDSHAKE_TIMEOUT_S, lambda: self.close(""))
        return 0

    def _send_error(self, op: int, number: int, error: DSMError) -> None:
        self._context.refused += 1
        self._send([wire.error_reply(op, number, status_of(error), str(error))])
