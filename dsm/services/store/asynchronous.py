"""Runs store operations from asyncio.  All tasks of a client share one connection.

The session's thread still handles the notices, so a busy event loop does not delay other clients' writes.
"""

import asyncio
import itertools
from typing import Any

from dsm.base.limits import OBJECT_PIECES_IN_FLIGHT
from dsm.errors import ClosedError, DSMError
from dsm.services.protocol.store.cache import Steps
from dsm.services.protocol.wire.store.framing import AnswerBody, StoreRequest, Withdraw, frame, value_of
from dsm.services.protocol.wire.store.objects import AccessObject
from dsm.services.store.session import SILENCE_STEP_S, StoreClient, StoreConnection, has_timed_out


class AsyncStoreConnection(asyncio.Protocol):
    """Takes over a blocking connection, and sends the requests of many tasks through it."""

    def __init__(self, connection: StoreConnection) -> None:
        self._connection = connection
        self._transport: Any = None
        self._numbers = itertools.count()
        #: The result of a future is None if the connection was lost.
        self._waiting: dict[int, asyncio.Future[AnswerBody | None]] = {}
        self._arrivals = 0
        self._pieces = asyncio.Semaphore(OBJECT_PIECES_IN_FLIGHT)

    @property
    def broken(self) -> bool:
        """Whether the connection or its session has ended."""
        return bool(self._transport.is_closing() or self._connection.link.ended)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._arrivals += 1
        reader = self._connection.reader
        reader.pending += data
        for number, answer in iter(reader.take, None):
            if number in self._waiting:
                self._waiting.pop(number).set_result(answer)

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.close()
        while self._waiting:
            self._waiting.popitem()[1].set_result(None)

    def close(self) -> None:
        """Close the connection.  The store then releases the locks that were acquired through it."""
        self._transport.abort()

    def withdraw(self, number: int) -> None:
        """Cancel a request or release its lock, without waiting."""
        if not self.broken:
            self._transport.write(frame(0, Withdraw(number)))

    async def ask(self, request: StoreRequest) -> Any:
        """Send a request, and return the value of its answer."""
        link = self._connection.link
        if self.broken:
            raise link.failure(ConnectionResetError())
        number = next(self._numbers) % 0xFFFFFFFF + 1
        self._transport.write(frame(number, request))
        future = self._waiting[number] = asyncio.get_running_loop().create_future()
        silence = 0.0
        try:
            while not future.done():
                if has_timed_out(request, link.timeout, silence):
                    raise link.failure(TimeoutError())
                arrivals = self._arrivals
                await asyncio.wait((future,), timeout=SILENCE_STEP_S)
                silence = silence + SILENCE_STEP_S if arrivals == self._arrivals else 0.0
        except BaseException:
            self._waiting.pop(number, None)
            self.withdraw(number)
            raise
        if (answer := future.result()) is None:
            raise link.failure(ConnectionResetError())
        return value_of(answer)

    async def run[T](self, steps: Steps[T]) -> T:
        """Run an operation."""
        try:
            request = next(steps)
            while True:
                try:
                    if isinstance(request, AccessObject):
                        async with self._pieces:
                            value = await self.ask(request)
                    else:
                        value = await self.ask(request)
                except DSMError as error:
                    request = steps.throw(error)
                else:
                    request = steps.send(value)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]


class AsyncStoreClient:
    """Connects one asyncio client to the store.  Its clones share `client`."""

    def __init__(self, client: StoreClient) -> None:
        self.client = client.used_by(self)
        self._connection: AsyncStoreConnection | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._closed = False

    async def connection(self) -> AsyncStoreConnection:
        """Return the connection; connect if necessary."""
        if not self._closed and (self._connection is None or self._connection.broken):
            if self._connecting is None or self._connecting.done():
                self._connecting = asyncio.create_task(self._connect())
            await asyncio.shield(self._connecting)
        if self._closed or self._connection is None:
            raise ClosedError("cannot reach the store: this client is closed. Connect again")
        return self._connection

    async def _connect(self) -> None:
        blocking = await asyncio.to_thread(self.client.borrow)
        _, self._connection = await asyncio.get_running_loop().create_connection(
            lambda: AsyncStoreConnection(blocking), sock=blocking.sock
        )
        if self._closed:
            self._connection.close()

    async def run[T](self, steps: Steps[T]) -> T:
        """Run an operation."""
        return await (await self.connection()).run(steps)

    def close(self) -> None:
        """Close the connection, and end the session unless a clone still uses it."""
        self._closed = True
        self.client.close(self)
        if self._connection is not None:
            self._connection.close()
