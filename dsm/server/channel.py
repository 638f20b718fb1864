"""The non-blocking socket of one client of a lease server.

This module handles the handshake, keeps bytes that have arrived but have not been handled, and queues bytes
that the socket has not accepted yet.  Short replies are copied.  Long ones are sent directly from a lease's
memory, and long SETs are received directly into it.  `dsm.server.connection` carries out the requests.

The server does not read from a client while one of its requests is waiting, or while replies are waiting for
the client to read them.  In one burst, a client can transfer at most `LEASE_BURST_BYTES` in each direction
before the other clients are served.
"""

from __future__ import annotations

import contextlib
import socket
from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from dsm.base.limits import HANDSHAKE_TIMEOUT_S, LEASE_BURST_BYTES, LEASE_LINGER_S, MAX_FOREIGN_BYTES
from dsm.errors import DSMError, LeaseExpiredError
from dsm.server.cluster_leases import ClusterLeases
from dsm.server.gateway import StoreGateway
from dsm.server.leases import Allocation, ServerLeases
from dsm.server.memory import ServerMemory
from dsm.server.quota import BufferQuota
from dsm.services.protocol.leases.lease_token import show_id
from dsm.services.protocol.wire.lease_service import REQUEST_BYTES, LeaseHandshake
from dsm.system.log import logger
from dsm.system.loop import HANGUP, IN, OUT, Loop
from dsm.system.network.sockets import hang_up

if TYPE_CHECKING:
    from dsm.services.worker.leases.lease import Lease

#: Maximum number of bytes to receive in one call.
_BUFFER_BYTES: Final = 512 * 1024
#: Minimum number of bytes that a client must transfer within `LEASE_LINGER_S` while other clients are waiting
#: for its transfer to finish.
_LEAST_BYTES: Final = 256 * 1024


class ServerContext:
    """The state that all connections of a server share.

    Parameters
    ----------
    loop, leases, memory
        The server's loop, leases and memory.
    """

    def __init__(self, loop: Loop, leases: ServerLeases, memory: ServerMemory) -> None:
        self.loop = loop
        self.leases = leases
        self.memory = memory
        #: None if the server has no access to a cluster's leases.
        self.cluster: ClusterLeases | None = None
        self.gateway: StoreGateway | None = None
        #: Open connections by descriptor.
        self.connections: dict[int, Channel] = {}
        #: Connections that are in the middle of a SET into a lease of the server.
        self.receiving: set[Channel] = set()
        #: Limits the buffers for requests to leases of the cluster.
        self.quota: BufferQuota[Channel] = BufferQuota(MAX_FOREIGN_BYTES)
        #: The receive buffer.  Only one connection uses it at a time.
        self.buffer = memoryview(bytearray(_BUFFER_BYTES))
        self.gets = self.sets = self.refused = self.bytes_in = self.bytes_out = 0

    def figures(self) -> dict[str, int]:
        """Return the figures that `dsm.services.protocol.wire.lease_service.FIGURES` lists."""
        return self.leases.figures() | {
            "connections": len(self.connections),
            "refused": self.refused,
            "gets": self.gets,
            "sets": self.sets,
            "bytes_out": self.bytes_out,
            "bytes_in": self.bytes_in,
        }


class Upload(msgspec.Struct, eq=False):
    """A SET whose bytes are arriving.

    Parameters
    ----------
    number, count
        The request's number and byte count.
    remaining
        Number of bytes that have not arrived yet.
    target
        Where to store the bytes; None to discard them.
    allocation
        The lease of this server to which the bytes belong.
    destination
        Where to copy the bytes of a short SET from `target` once all of them have arrived, so that readers
        see either all of them or none.  None if `target` is the lease's own memory.
    lease
        For a lease of the cluster: the lease, and the offset within it.
    failure
        The error to reply with if the bytes are discarded.
    """

    number: int
    count: int
    remaining: int
    target: memoryview | None = None
    allocation: Allocation | None = None
    destination: memoryview | None = None
    lease: tuple[Lease, int] | None = None
    failure: DSMError | None = None

    def put(self, data: memoryview) -> int:
        """Store bytes that arrived with the header; return how many of them belong to this SET."""
        taken = min(self.remaining, len(data))
        if self.target is not None:
            start = len(self.target) - self.remaining
            self.target[start : start + taken] = data[:taken]
        self.remaining -= taken
        return taken

    def receive(self, sock: socket.socket, buffer: memoryview) -> int:
        """Receive up to `LEASE_BURST_BYTES`; return the byte count, or 0 at the end of the stream."""
        most = min(self.remaining, LEASE_BURST_BYTES)
        if self.target is None:
            received = sock.recv_into(buffer, min(most, len(buffer)))
        else:
            start = len(self.target) - self.remaining
            received = sock.recv_into(self.target[start : start + most])
        self.remaining -= received
        return received


def ended_in_set(allocation: Allocation) -> LeaseExpiredError:
    """Return the error for a SET whose lease ended before the last byte arrived."""
    return LeaseExpiredError(
        f"lease {show_id(allocation.id)} ended before the last byte arrived, and its memory is gone. Take a "
        "new lease"
    )


class Channel:
    """The socket of a client."""

    __slots__ = (
        "_burst_ends", "_context", "_handshake", "_interest", "_must_progress", "_queue", "_refused", "_rest",
        "_scheduled", "_sends_buffer", "_upload", "_waiting", "closed", "fd", "moved", "name", "sock",
    )  # fmt: skip

    def __init__(
        self, context: ServerContext, sock: socket.socket, name: str, handshake: LeaseHandshake
    ) -> None:
        self._context = context
        self.sock = sock
        self.fd = sock.fileno()
        self.name = name
        self._handshake: LeaseHandshake | None = handshake
        #: Bytes that have arrived but have not been handled yet.
        self._rest = b""
        #: The SET that is arriving.
        self._upload: Upload | None = None
        #: True after a malformed request.  Further input is then discarded until the client closes the
        #: connection.
        self._refused = False
        #: Bytes that the socket has not accepted yet, each with the lease whose memory contains them, if any.
        self._queue: deque[tuple[memoryview, Allocation | None]] = deque()
        #: True while a reply with a buffer from the quota is being sent.
        self._sends_buffer = False
        #: True while a request is waiting for the server or the cluster.
        self._waiting = False
        self._interest = IN
        #: True while `_serve_later` has a burst scheduled.
        self._scheduled = False
        #: The value of `ServerContext.bytes_out` at which this burst ends.
        self._burst_ends = 0
        #: Number of bytes transferred in long transfers, in both directions.
        self.moved = 0
        #: True while `_check_progress` is scheduled.
        self._must_progress = False
        self.closed = False
        context.loop.watch(self.fd, self.serve)
        context.connections[self.fd] = self
        context.loop.call_later(HANDSHAKE_TIMEOUT_S, self._end_handshake)

    # -- bursts ------------------------------------------------------------------------------------------

    def serve(self, events: int = 0) -> None:
        """Send or receive as the socket permits.  If `events` is 0, handle buffered requests.

        An exception closes only this connection.  The exception propagates only if the server's memory is
        gone.
        """
        self._burst_ends = self._context.bytes_out + LEASE_BURST_BYTES
        try:
            if events & OUT:
                self._drain()
            if events & IN and not self.closed and self._interest & IN:
                self._receive()
            elif events & HANGUP and not self.closed:
                self.close("")
            elif not (events or self.closed or self._waiting or self._queue):
                self._handle_rest()
                self._watch()
        except BlockingIOError, InterruptedError:
            return
        except Exception as error:
            if isinstance(error, OSError) and not isinstance(error, DSMError):
                self.close(error.strerror or str(error))
                return
            if self._context.memory.lost:
                raise
            logger.exception("lease client %s: connection closed", self.name)
            self.close("internal error")

    def _serve_later(self) -> None:
        """Schedule a burst for the next round of the loop."""
        if not self._scheduled:
            self._scheduled = True
            self._context.loop.call_later(0, self._serve_now)

    def _serve_now(self) -> None:
        self._scheduled = False
        self.serve()

    def resume(self) -> None:
        """Retry the request that was waiting, then handle those behind it."""
        self._waiting = False
        self.serve()

    def close(self, reason: str) -> None:
        """Close the connection.  Replies that have not been sent are lost."""
        if self.closed:
            return
        self.closed = True
        context = self._context
        if reason:
            logger.info("lease client %s: %s", self.name, reason)
        for _, allocation in self._queue:
            if allocation is not None:
                context.leases.let_go(allocation)
        self._queue.clear()
        self._upload = None
        self._rest = b""
        if not (self._waiting and self in context.quota.held):  # otherwise, a thread is using the buffer
            self._release_buffer()
        context.loop.unwatch(self.fd)
        context.connections.pop(self.fd, None)
        context.receiving.discard(self)
        if context.cluster is not None:
            context.cluster.forget(self)
        hang_up(self.sock)

    # -- buffers for leases of the cluster ---------------------------------------------------------------

    def _reserve_buffer(self, nbytes: int) -> bool:
        """Reserve bytes from the quota; return False if the request must wait for them."""
        quota = self._context.quota
        if self in quota.held or quota.reserve(self, nbytes):
            return True
        for holder in quota.held:
            holder.expect_progress()
        return False

    def _release_buffer(self) -> None:
        quota = self._context.quota
        for holder in quota.release(self):
            holder._waiting = False
            holder._serve_later()
            if quota.waiting:
                holder.expect_progress()

    # -- transfers that others wait for ------------------------------------------------------------------

    def expect_progress(self) -> None:
        """Close this connection if its client stalls during a transfer that blocks other clients.

        Other clients may be waiting for the memory of an ended lease that is still being sent, or for buffers
        from the quota.
        """
        if not self._must_progress:
            self._must_progress = True
            self._schedule_progress_check(self.moved)

    def _schedule_progress_check(self, moved: int) -> None:
        self._context.loop.call_later(LEASE_LINGER_S, lambda: self._check_progress(moved))

    def _check_progress(self, moved: int) -> None:
        quota = self._context.quota
        sends_ended = any(allocation is not None and not allocation.alive for _, allocation in self._queue)
        if self.closed or not (sends_ended or (quota.waiting and self in quota.held)):
            self._must_progress = False
        elif self._waiting:  # the request is waiting for the cluster, which is not the client's fault
            self._schedule_progress_check(self.moved - _LEAST_BYTES)
        elif self.moved - moved >= _LEAST_BYTES:
            self._schedule_progress_check(self.moved)
        else:
            self.close("closed, because it stalled during a transfer that others are waiting for")

    def sends(self, allocation: Allocation) -> bool:
        """Whether this connection is sending a lease's memory."""
        return any(each is allocation for _, each in self._queue)

    def receives_into(self, allocation: Allocation) -> bool:
        """Whether this connection is receiving a SET into a lease's memory."""
        return self._upload is not None and self._upload.allocation is allocation

    def drop_upload(self, allocation: Allocation) -> None:
        """Discard the rest of an incoming SET, because its lease has ended."""
        upload = self._upload
        assert upload is not None
        upload.target = upload.allocation = upload.destination = None
        upload.failure = ended_in_set(allocation)

    # -- receiving ---------------------------------------------------------------------------------------

    def _handle(self, buffer: memoryview, end: int) -> None:
        """Handle the requests in the buffer; save incomplete and waiting requests in `_rest`."""
        raise NotImplementedError

    def _complete(self, upload: Upload) -> None:
        """Reply to a SET whose last byte has arrived."""
        raise NotImplementedError

    def _receive(self) -> None:
        upload = self._upload
        context = self._context
        buffer = context.buffer
        if upload is not None:
            self._receive_payload(upload)
            return
        rest = self._rest
        kept = len(rest)
        if kept >= REQUEST_BYTES and self._handshake is None:
            self._handle_rest()  # handle saved requests before reading new ones
            return
        if kept:
            buffer[:kept] = rest
            received = self.sock.recv_into(buffer[kept:])
            self._rest = b""
        else:
            received = self.sock.recv_into(buffer)
        if not received:
            self.close("the connection ended in the middle of a request" if kept else "")
            return
        context.bytes_in += received
        if self._handshake is not None:
            self._authenticate(self._handshake, bytes(buffer[: kept + received]))
        elif not self._refused:
            self._handle(buffer, kept + received)

    def _receive_payload(self, upload: Upload) -> None:
        received = upload.receive(self.sock, self._context.buffer)
        if not received:
            self.close("the connection ended in the middle of a SET")
            return
        self.moved += received
        self._context.bytes_in += received
        if not upload.remaining:
            self._upload = None
            self._complete(upload)

    def _handle_rest(self) -> None:
        """Handle requests that arrived earlier."""
        rest, self._rest = self._rest, b""
        buffer = self._context.buffer
        buffer[: len(rest)] = rest
        self._handle(buffer, len(rest))

    # -- the handshake -----------------------------------------------------------------------------------

    @property
    def half_open(self) -> bool:
        """Whether the handshake is still in progress."""
        return self._handshake is not None and not self.closed

    def _authenticate(self, handshake: LeaseHandshake, data: bytes) -> None:
        try:
            out = handshake.feed(data)
        except DSMError as error:
            if handshake.refusal:
                with contextlib.suppress(BlockingIOError):
                    self.sock.send(handshake.refusal)
            self.close(str(error))
            return
        if out:
            self.sock.send(out)  # 40 bytes always fit into the empty buffer of a new socket
        if handshake.done:
            self._handshake = None
            if handshake.leftover:
                self._rest = handshake.leftover
                self._handle_rest()

    def _end_handshake(self) -> None:
        if self._handshake is not None:
            self.close("the handshake took too long")

    # -- sending -----------------------------------------------------------------------------------------

    def _send(self, parts: list[bytes]) -> None:
        """Send replies, and queue whatever the socket does not accept."""
        data = parts[0] if len(parts) == 1 else b"".join(parts)
        if self._queue:
            self._queue.append((memoryview(data), None))
            return
        try:
            sent = self.sock.send(data)
        except BlockingIOError:
            sent = 0
        self._context.bytes_out += sent
        if sent < len(data):
            self._queue.append((memoryview(data)[sent:], None))
            self._watch()

    def _send_from_cluster(self, parts: list[bytes]) -> None:
        """Forward the cluster's reply to the client.  `parts[1]` may be a buffer charged to the quota."""
        self._sends_buffer = len(parts) > 1 and not self.closed
        if not self._sends_buffer:
            self._release_buffer()
        if not self.closed:
            self._queue += [(memoryview(part), None) for part in parts if part]
            self.serve(OUT)

    def _drain(self) -> None:
        """Send queued bytes, within the limits of this burst, then handle requests that have arrived."""
        queue = self._queue
        context = self._context
        budget = self._burst_ends - context.bytes_out
        try:
            while queue and budget > 0:
                view, allocation = queue[0]
                sent = self.sock.send(view[:budget])
                budget -= sent
                context.bytes_out += sent
                self.moved += sent
                if sent < len(view):
                    queue[0] = view[sent:], allocation
                else:
                    queue.popleft()
                    if allocation is not None:
                        context.leases.let_go(allocation)
        except BlockingIOError:
            pass
        if self._sends_buffer and not queue:
            self._sends_buffer = False
            self._release_buffer()
        self._watch()
        if not queue and not self._waiting and len(self._rest) >= REQUEST_BYTES and budget > 0:
            self._handle_rest()

    def _watch(self) -> None:
        """Tell the loop which events to wait for."""
        if self.closed:
            return
        stopped = self._queue or self._waiting
        interest = (0 if stopped else IN) | (OUT if self._queue else 0)
        if not stopped and len(self._rest) >= REQUEST_BYTES:
            self._serve_later()  # the burst is over, but there are more requests
        if interest != self._interest:
            self._interest = interest
            self._context.loop.modify(self.fd, interest)
