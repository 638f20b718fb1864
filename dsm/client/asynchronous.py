"""`connect_async` and `AsyncLeaseClient`: the lease service for asyncio.

This module contains the transport, the timeouts and the public calls.  All tasks share one connection, and
their requests can be in flight at the same time.  If a task is cancelled, the reply to its request is
discarded on arrival.
"""

import asyncio
import contextlib
import inspect
import math
import os
import socket
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Self

from dsm.base.public import public
from dsm.base.units import Duration
from dsm.client import lease as leases
from dsm.client.connection import Secret, ServerConnection
from dsm.client.expiry import DueLease, ExpirySchedule
from dsm.client.lease import ClientLease, ServerLeaseInfo, ignoring_release_errors
from dsm.client.protocol import Buffer, ClientProtocol, Reply, closed_error, fixed
from dsm.errors import DSMError, UsageError
from dsm.protocol.wire.address import show_address
from dsm.services.protocol.wire.lease_service import LeaseOp, unpack_figures
from dsm.services.store.asynchronous import AsyncStoreClient
from dsm.services.store.objects.async_calls import AsyncObjectCalls
from dsm.services.store.pages.asynchronous import AsyncPageCalls
from dsm.services.store.session import StoreClient
from dsm.system.callbacks import Callback, check_callback
from dsm.system.log import logger
from dsm.system.tls.policy import TlsPolicy

#: Requests up to this size are passed to the transport together with their header.
_JOIN_BYTES = 64 * 1024
#: Number of times per timeout to check whether the server is still accepting bytes.
_PROGRESS_CHECKS = 8


class Transport(asyncio.Protocol):
    """One authenticated socket, which passes replies to the futures of their requests."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._protocol = ClientProtocol()
        self._loop = loop
        #: The process that connected.  Forked children inherit the socket and the loop's epoll.
        self._pid = os.getpid()
        self._transport: asyncio.Transport | None = None
        #: The future of each request that has no reply yet.
        self._waiting: deque[asyncio.Future[Reply]] = deque()
        #: While the transport's buffer is full, a future that completes when there is room again.
        self.room: asyncio.Future[None] | None = None
        #: Why the connection broke.
        self.lost: Exception | None = None
        #: When the server last sent or accepted any bytes, as far as this side can tell.
        self._active_at = time.monotonic()
        #: Number of bytes passed to the transport, and how many of them it had sent at the last check.
        self._written = 0
        self._sent = 0

    # -- called by asyncio -------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.close(exc or ConnectionResetError("the server closed the connection"))

    def pause_writing(self) -> None:
        if self.room is None:
            self.room = self._loop.create_future()

    def resume_writing(self) -> None:
        room, self.room = self.room, None
        if room is not None:
            room.set_result(None)

    def data_received(self, data: bytes) -> None:
        self._active_at = time.monotonic()
        try:
            for reply in self._protocol.receive(data):
                future = self._waiting.popleft()
                if future.done():  # its task was cancelled
                    continue
                if isinstance(reply, DSMError):
                    future.set_exception(reply)
                else:
                    future.set_result(reply)
        except Exception as error:
            self.close(error)

    def _write(self, data: Buffer) -> None:
        assert self._transport is not None
        self._written += len(data)
        self._transport.write(data)

    # -- called by the client ----------------------------------------------------------------------------

    @property
    def broken(self) -> bool:
        """Whether the connection is broken.  The transport knows this before it calls `connection_lost`."""
        return self.lost is not None or self._transport is None or self._transport.is_closing()

    @property
    def sending(self) -> bool:
        """Whether the transport has unsent bytes."""
        return self._sent < self._written

    def active_at(self) -> float:
        """Return the time at which the server last sent or accepted any bytes."""
        if self._transport is not None:
            sent = self._written - self._transport.get_write_buffer_size()
            if sent > self._sent:
                self._sent = sent
                self._active_at = time.monotonic()
        return self._active_at

    def ask(
        self, op: LeaseOp, token: bytes, offset: int, count: int, data: Buffer, limit: int
    ) -> asyncio.Future[Reply]:
        """Send a `Request`; return the future of its reply."""
        if self.broken:
            raise _copy_of(self.lost or ConnectionResetError("the connection was closed"))
        # Copy the data first, because copying may raise an error, and half a request must not be sent.
        # Also, a cancelled caller could change the data while the transport is still sending it.
        data = fixed(data)
        header = self._protocol.request(op, token, offset, count, len(data), limit)
        future: asyncio.Future[Reply] = self._loop.create_future()
        self._waiting.append(future)
        if len(data) > _JOIN_BYTES:
            self._write(header)
            self._write(data)
        else:
            self._write(header + data)
        return future

    def close(self, error: Exception) -> None:
        """End the connection.  Tasks that are waiting on the connection get `error`."""
        if self.lost is None:
            self.lost = error
        own = self._transport if os.getpid() == self._pid else None
        if own is not None:
            with contextlib.suppress(OSError):  # forked children may keep the socket open
                own.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
        if self._loop.is_closed():  # no task can be waiting for it
            return
        if own is not None:
            own.abort()
        self.resume_writing()
        waiting = list(self._waiting)
        self._waiting.clear()
        for future in waiting:
            if not future.done():
                future.set_exception(_copy_of(error))
                future.exception()  # marks the error as retrieved; asyncio would log it otherwise


def _copy_of(error: Exception) -> Exception:
    """Return a copy of `error` that gets its own traceback."""
    return type(error)(*error.args)


@public
class AsyncLeaseClient(AsyncPageCalls, AsyncObjectCalls):
    """A persistent connection to a lease server, as returned by `connect_async`.

    Any number of tasks may use it at the same time, without waiting for each other's replies.  A broken
    connection is handled in the same way as by `dsm.LeaseClient`.
    """

    def __init__(
        self,
        address: tuple[str, int],
        secret: bytes | None,
        timeout: float | None,
        tls: TlsPolicy | None = None,
    ) -> None:
        #: Has the server's address and the options, but never connects itself.
        server = self._server = ServerConnection(address, secret, timeout, tls)
        self._store = AsyncStoreClient(StoreClient(server.clone().dial_store, server.timeout))
        self._transport: Transport | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connecting = asyncio.Lock()
        #: Number of attempts to connect, and why the last one failed.
        self._attempts = 0
        self._failure: DSMError | None = None
        self._expiries: ExpirySchedule[AsyncRemoteLease] = ExpirySchedule()
        #: Set when a lease's expiry has changed, or a lease has been added to `_expiries`.
        self._expiries_changed = asyncio.Event()
        #: The task that watches `_expiries` until it is empty, and the tasks that run callbacks.
        self._watcher: asyncio.Task[None] | None = None
        self._callbacks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> str:
        """The server's address, as ``HOST:PORT``."""
        return show_address(*self._server.address)

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._server.closed

    # -- leases ------------------------------------------------------------------------------------------

    async def lease(self, nbytes: int | str, duration: Duration) -> AsyncRemoteLease:
        """Lease memory for a limited time; see `dsm.LeaseClient.lease`."""
        return AsyncRemoteLease(self, leases.leased(await self._ask(*leases.lease_request(nbytes, duration))))

    async def open(self, token: str) -> AsyncRemoteLease:
        """Open the lease that a token refers to; see `dsm.LeaseClient.open`."""
        return AsyncRemoteLease(self, leases.opened(token, await self._ask(*leases.open_request(token))))

    async def leases(self) -> list[ServerLeaseInfo]:
        """Return the server's leases without their keys, in order of expiry."""
        found: list[ServerLeaseInfo] = []
        while not leases.listed(found, await self._ask(*leases.list_request(len(found)))):
            pass
        return found

    async def figures(self) -> dict[str, int]:
        """Return the server's counters by name."""
        return unpack_figures((await self._ask(*leases.FIGURES))[0])

    async def ping(self) -> float:
        """Return the duration of a round trip to the server in seconds."""
        start = time.perf_counter()
        await self._ask(*leases.PING)
        return time.perf_counter() - start

    # -- lifecycle ---------------------------------------------------------------------------------------

    async def clone(self) -> AsyncLeaseClient:
        """Return a client of the same server with its own connection."""
        client = AsyncLeaseClient(*self._server.options)
        await client._connected()
        client._store = AsyncStoreClient(self._store.client)
        return client

    async def close(self) -> None:
        """Close the connection.  Leases remain until they expire.  Calling this again has no effect."""
        self._server.closed = True
        self._store.close()
        self._expiries.clear()
        for task in {self._watcher, *self._callbacks} - {None, asyncio.current_task()}:
            assert task is not None
            task.cancel()
        if self._transport is not None:
            self._transport.close(ConnectionResetError("the connection was closed"))
            await asyncio.sleep(0)  # the transport closes its socket in the loop's next round
        self._local_copies.close()

    async def __aenter__(self) -> AsyncLeaseClient:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<dsm.AsyncLeaseClient of {self.address}{', closed' if self._server.closed else ''}>"

    # -- requests ----------------------------------------------------------------------------------------

    async def _ask(
        self, op: LeaseOp, token: bytes, offset: int, count: int, data: Buffer, limit: int
    ) -> Reply:
        """Send a `Request`; return its reply, or raise the server's error."""
        repeated = False
        while True:
            transport = await self._connected()
            sent = False
            try:
                while (room := transport.room) is not None:
                    await self._wait(transport, room)
                future = transport.ask(op, token, offset, count, data, limit)
                sent = True
                try:
                    await self._wait(transport, future)
                except asyncio.CancelledError:
                    future.cancel()
                    raise
                return future.result()
            except OSError as error:
                if isinstance(error, DSMError):
                    raise
                self._server.check_retry(op, error, sent=sent, repeated=repeated)
                repeated = True

    async def _wait(self, transport: Transport, future: asyncio.Future[Any]) -> None:
        """Wait until a future is done.  Close the connection if the server does not respond in time."""
        asked = time.monotonic()
        while not future.done():
            left = None
            if self._server.timeout is not None:
                left = max(asked, transport.active_at()) + self._server.timeout - time.monotonic()
                if left <= 0:
                    transport.close(TimeoutError("the server is silent"))
                    return
                if transport.sending:
                    left = min(left, self._server.timeout / _PROGRESS_CHECKS)
            await asyncio.wait((future,), timeout=left)

    async def _connected(self) -> Transport:
        """Return the connection, reconnecting if it is broken."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            if self._loop is not None:
                raise UsageError(
                    "this lease client belongs to another event loop. Create a new client in this loop"
                )
            self._loop = loop
        attempts = self._attempts
        async with self._connecting:
            self._check_open()
            transport = self._transport
            if transport is not None and not transport.broken:
                return transport
            if self._failure is not None and self._attempts > attempts:  # another task just failed
                raise _copy_of(self._failure)
            self._attempts += 1
            self._failure = None
            try:
                transport = await self._connect(loop)
            except DSMError as error:
                self._failure = error
                raise
            if self._server.closed:
                transport.close(ConnectionResetError("the connection was closed"))
            self._check_open()
            self._transport = transport
            return transport

    async def _connect(self, loop: asyncio.AbstractEventLoop) -> Transport:
        """Connect in a thread.  asyncio's own TLS would hide the progress of a slow upload."""
        blocking = self._server.clone()

        def connect() -> socket.socket:
            with blocking.lock:
                return blocking.connect()

        try:
            sock = await asyncio.to_thread(connect)
        except asyncio.CancelledError:
            loop.run_in_executor(None, blocking.close)
            raise
        return (await loop.create_connection(lambda: Transport(loop), sock=sock))[1]

    def _check_open(self) -> None:
        if self._server.closed:
            raise closed_error()

    # -- the end of leases -------------------------------------------------------------------------------

    def _watch(self, lease: AsyncRemoteLease, callback: Callback) -> None:
        """Call ``callback(lease)`` when `lease` has ended."""
        check_callback(callback)
        self._check_open()
        self._expiries.add(lease, callback)
        self._expiries_changed.set()
        if self._watcher is None:
            self._watcher = asyncio.get_running_loop().create_task(self._watch_expiries())

    def _set_deadline(self, lease: AsyncRemoteLease, deadline: float) -> None:
        """Update the deadline of a lease that was renewed or released through its handle."""
        lease._deadline = deadline
        self._expiries.reschedule(lease)
        self._expiries_changed.set()

    async def _watch_expiries(self) -> None:
        try:
            while (delay := self._expiries.delay(time.monotonic())) is not None:
                if delay > 0:
                    self._expiries_changed.clear()
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self._expiries_changed.wait(), delay)
                    continue
                due = self._expiries.take()
                if await self._has_ended(due):
                    task = asyncio.get_running_loop().create_task(self._call(due.callback, due.lease))
                    self._callbacks.add(task)
                    task.add_done_callback(self._callbacks.discard)
                del due  # do not keep the lease alive while waiting for the next one
        finally:
            self._watcher = None

    async def _has_ended(self, due: DueLease[AsyncRemoteLease]) -> bool:
        if due.request is None:
            return True
        asked = time.monotonic()
        answer: Reply | DSMError
        try:
            answer = await self._ask(*due.request)
        except DSMError as error:
            answer = error
        return self._expiries.has_ended(due, asked, time.monotonic(), answer)

    @staticmethod
    async def _call(callback: Callback, lease: AsyncRemoteLease) -> None:
        try:
            result = callback(lease)
            if inspect.isawaitable(result):
                await result
        except Exception:
            logger.exception("the expiry callback of %r raised", lease)


@public
class AsyncRemoteLease(ClientLease):
    """A lease on a lease server, as returned by `AsyncLeaseClient.lease` and `AsyncLeaseClient.open`.

    Like `dsm.RemoteLease`, but with coroutines.
    """

    def __init__(self, client: AsyncLeaseClient, fields: leases.HandleFields) -> None:
        super().__init__(fields)
        self._client = client

    async def get(self, offset: int = 0, n: int | None = None) -> bytes:
        """Read bytes from the lease; see `dsm.RemoteLease.get`."""
        return (await self._client._ask(*self._get_request(offset, n)))[0]

    async def set(self, data: Buffer, offset: int = 0) -> None:
        """Write `data`, which must not change before this returns; see `dsm.RemoteLease.set`."""
        await self._client._ask(*self._set_request(data, offset))

    async def renew(self, duration: Duration) -> None:
        """Renew the lease so that it expires `duration` from now (seconds, or text like ``"60s"``)."""
        request = self._renew_request(duration)
        asked = time.monotonic()
        await self._client._ask(*request)
        self._client._set_deadline(self, asked + request[2] / 1000)

    async def release(self) -> None:
        """End the lease immediately.  The server zeroes its memory before leasing it again."""
        await self._client._ask(*self._release_request())
        self._client._set_deadline(self, -math.inf)

    def on_expiry(self, callback: Callable[[AsyncRemoteLease], Awaitable[object] | object]) -> None:
        """Call ``callback(lease)`` once, in the event loop, when the lease has ended.

        See `dsm.RemoteLease.on_expiry`.  The callback may be a coroutine function.
        """
        self._client._watch(self, callback)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._key is not None and not self._released:
            with ignoring_release_errors(error):
                await self.release()


@public
async def connect_async(
    address: str | None = None, *, secret: Secret = None, timeout: Duration | None = 30.0
) -> AsyncLeaseClient:
    """Connect to a lease server from asyncio.  For parameters and exceptions, see `dsm.connect`.

    Examples
    --------
    >>> client = await dsm.connect_async("127.0.0.1:7412")  # doctest: +SKIP
    >>> lease = await client.lease("1K", "60s")  # doctest: +SKIP
    >>> parts = await asyncio.gather(*(lease.get(i, 1) for i in range(100)))  # doctest: +SKIP
    """
    client = AsyncLeaseClient(*ServerConnection.from_options(address, secret, timeout).options)
    await client._connected()
    return client
