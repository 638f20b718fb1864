"""A client's session with the store.

Each blocking call borrows a connection of its own, so threads never wait for each other.  If an exception
interrupts a call, the connection is closed, and the store withdraws the request.  A daemon thread handles the
store's notices, such as invalidations, even while the program is busy.

If the session breaks, the calls in progress fail, and the next call begins a new session.
"""

import contextlib
import itertools
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from dsm.errors import ClosedError, DSMError, LimitError, NodeLostError, PageTimeoutError
from dsm.services.protocol.store.cache import PageCache, Steps
from dsm.services.protocol.wire.store import framing as wire
from dsm.services.protocol.wire.store.framing import StoreReader, StoreRequest, frame, value_of
from dsm.services.protocol.wire.store.pages import INVALIDATE, Invalidated
from dsm.system.network.sockets import hang_up, limit_waits, shut_down
from dsm.system.processes import fork_hooks
from dsm.system.processes.signal_mask import block_signals

#: Called with the arguments of a notice, in the thread for notices.  It must not wait.  It can return a
#: request, which is sent without waiting for an answer.
NoticeHandler = Callable[..., StoreRequest | None]
#: Pseudo-topic: its handler is called, with the `StoreLink`, when a session has ended.
ENDED = "ended"

_RECEIVE_BYTES = 96 * 1024
_IDLE_CONNECTIONS = 8
#: A call measures its timeout in steps of this length, so time spent suspended does not count.
SILENCE_STEP_S = 0.25
_CLOSE_S = 1.0


class _StoreThread(threading.local):
    """Identifies a thread so that the store can detect deadlocks."""

    _tokens = itertools.count(1)

    def __init__(self) -> None:
        self.renew()

    def renew(self) -> None:
        self.token = next(self._tokens)


this_thread = _StoreThread()


def has_timed_out(request: StoreRequest, timeout: float | None, silence: float) -> bool:
    """Return whether the store has been silent for too many seconds after a request."""
    wait: float | None = getattr(request, "timeout", 0.0)
    return wait is not None and timeout is not None and silence >= wait + timeout


def _closed() -> ClosedError:
    return ClosedError("cannot reach the store: this node or client is closed. Attach or connect again")


def _no_thread(why: str) -> LimitError:
    return LimitError(
        f"cannot start the thread that pages and objects need: {why}. Make the first call that uses them "
        "earlier in the program"
    )


class StoreConnection:
    """A blocking connection, used by one thread at a time."""

    def __init__(self, link: StoreLink, greeting: StoreRequest) -> None:
        self.link = link
        try:
            self.sock = link.dial()
        except OSError as error:
            raise error if isinstance(error, DSMError) else link.failure(error) from None
        link.sockets.add(self.sock)
        self.reader = StoreReader(wire.AnswerBody)
        self._number = 0
        self.closed = False
        try:
            limit_waits(self.sock, SILENCE_STEP_S)
            self.ask(greeting)
        except BaseException:
            self.close()
            raise

    def ask(self, request: StoreRequest) -> Any:
        """Send a request, and return the value of its answer."""
        self._number = self._number % 0xFFFFFFFF + 1
        unsent: bytes | memoryview = frame(self._number, request)
        sock, reader, answer, silence = self.sock, self.reader, None, 0.0
        try:
            while answer is None:
                if self.link.ended:
                    raise self.link.failure(ConnectionResetError())
                try:
                    while unsent:
                        sent = sock.send(unsent, socket.MSG_NOSIGNAL)
                        unsent, silence = b"" if sent == len(unsent) else memoryview(unsent)[sent:], 0.0
                    data = sock.recv(_RECEIVE_BYTES)
                except BlockingIOError:
                    silence += SILENCE_STEP_S
                    if has_timed_out(request, self.link.timeout, silence):
                        raise self.link.failure(TimeoutError()) from None
                    continue
                if not data:
                    raise self.link.failure(ConnectionResetError())
                reader.pending += data
                answer, silence = reader.take(), 0.0
        except BaseException as error:
            self.close()
            # The thread's next request may overtake the close, and must not seem to wait for its own lock.
            this_thread.renew()
            if isinstance(error, OSError) and error.errno:  # a signal handler's TimeoutError has no errno
                raise self.link.failure(error) from None
            raise
        return value_of(answer[1])

    def run[T](self, steps: Steps[T], request: StoreRequest | None = None) -> T:
        """Run an operation.  If it has already been started, pass the first `request` that it yielded."""
        try:
            request = request or next(steps)
            while True:
                try:
                    value = self.ask(request)
                except DSMError as error:
                    request = steps.throw(error)
                else:
                    request = steps.send(value)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]

    def give_back(self) -> None:
        """Let another call use this connection.  The connection must not hold a page lock."""
        if self.closed or self.link.ended or len(self.link.idle) >= _IDLE_CONNECTIONS:
            self.close()
        else:
            self.link.idle.append(self)

    def close(self) -> None:
        """Close the connection.  The store releases the locks that the connection held."""
        self.closed = True
        self.link.sockets.discard(self.sock)
        hang_up(self.sock)


class StoreLink:
    """One session at the store, from its first connection until it breaks or is closed."""

    def __init__(self, client: StoreClient) -> None:
        if sys.is_finalizing():
            raise _no_thread("Python is exiting")
        # The thread must not keep the client alive, so copy what it needs.
        self.dial, self.timeout = client.dial, client.timeout
        self._caches = client.caches
        #: By topic.  The thread for notices keeps them alive until the session ends.
        self.handlers: dict[str, NoticeHandler] = {}
        self.session = int.from_bytes(os.urandom(7))
        self.sockets: set[socket.socket] = set()
        self.idle: list[StoreConnection] = []
        self.ended = self._closing = False
        self._notices = StoreConnection(self, wire.BeginSession(self.session, client.node))
        self._thread = threading.Thread(target=self._listen, name="dsm-store", daemon=True)
        self._finalizer = weakref.finalize(client, self.close)
        self._finalizer.atexit = False  # the program's own exit handlers may still use the store
        try:
            self._thread.start()
        except RuntimeError as error:
            self._end()
            self._notices.close()
            raise _no_thread(str(error)) from None

    def borrow(self) -> StoreConnection:
        """Return an idle connection, or open another one."""
        try:
            return self.idle.pop()
        except IndexError:
            pass
        return StoreConnection(self, wire.JoinSession(self.session))

    def failure(self, error: OSError) -> DSMError:
        """Return the exception for a call whose connection failed."""
        unknown = "If this call was a write, it may have taken effect"
        if self._closing:
            return _closed()
        if isinstance(error, TimeoutError):
            return PageTimeoutError(
                f"the store did not answer in time: its node or a backup is stopped or cut off. {unknown}"
            )
        return NodeLostError(
            f"the connection to the store failed ({error.strerror or 'it was closed'}). Check that the "
            f"cluster is running. {unknown}"
        )

    def _listen(self) -> None:
        block_signals()
        sock, reader = self._notices.sock, StoreReader(wire.NoticeBody)
        handlers = self.handlers
        try:
            limit_waits(sock, None)
            while data := sock.recv(_RECEIVE_BYTES):
                reader.pending += data
                for _, (topic, arguments) in iter(reader.take, None):
                    handler = self._invalidate if topic == INVALIDATE else handlers[topic]
                    if (reply := handler(*arguments)) is not None:
                        sock.sendall(frame(0, reply), socket.MSG_NOSIGNAL)
            if self._closing:
                sock.send(frame(0, wire.EndSession()), socket.MSG_NOSIGNAL | socket.MSG_DONTWAIT)
        except OSError, DSMError:
            pass  # the calls in progress report the failure
        finally:
            self._end()
            self._notices.close()
            self._disconnect()
            if ENDED in handlers:
                handlers[ENDED](self)

    def _invalidate(self, table: int, index: int, serial: int) -> StoreRequest:
        if (cache := self._caches.get(table)) is not None:
            cache.drop(index)
        return Invalidated(serial)

    def _end(self) -> None:
        self.ended = True  # first, so that no read can fill the cache again
        self._finalizer.detach()
        for reference in self._caches.valuerefs():
            if (cache := reference()) is not None:
                cache.entries.clear()

    def _disconnect(self) -> None:
        for sock in list(self.sockets):
            shut_down(sock)
        with contextlib.suppress(IndexError):
            while True:
                self.idle.pop().close()

    def close(self) -> None:
        """End the session.  Calls in progress raise `ClosedError`."""
        self._closing = True
        self._end()
        with contextlib.suppress(OSError):
            self._notices.sock.shutdown(socket.SHUT_RD)  # the thread sends EndSession
        if self._thread is not threading.current_thread():
            self._thread.join(_CLOSE_S)
        self._disconnect()

    def abandon(self) -> None:
        """Forget the session in a forked child, without disturbing the parent."""
        self._end()
        for sock in self.sockets:
            sock.close()


class StoreClient:
    """Connects a node, or a client and its clones, to the store.  The session starts on first use.

    Parameters
    ----------
    dial
        Returns a new, authenticated connection to the store.
    timeout
        How many seconds to wait for the store to respond, in addition to the request's own timeout.
    node
        The number of the node, in a worker.
    """

    def __init__(
        self, dial: Callable[[], socket.socket], timeout: float | None, node: int | None = None
    ) -> None:
        self.dial = dial
        self.timeout = timeout
        self.node = node
        #: By the number of the table.  A cache lives as long as a handle of its table.
        self.caches: weakref.WeakValueDictionary[int, PageCache] = weakref.WeakValueDictionary()
        #: The ids of the open nodes or clients that use this object.
        self._users: set[int] = set()
        self._link: StoreLink | None = None
        self._mutex = threading.RLock()
        _clients.add(self)

    def used_by(self, user: object) -> StoreClient:
        """Keep this client open until ``close(user)`` is called; return self."""
        self._users.add(id(user))
        return self

    def close(self, user: object) -> None:
        """Remove `user`, and end the session if no users remain."""
        self._users.discard(id(user))
        if not self._users and self._link is not None:
            self._link.close()

    def link(self) -> StoreLink:
        """Return the current session; begin one if necessary."""
        with self._mutex:
            if self._users and (self._link is None or self._link.ended):
                self._link = StoreLink(self)
            if self._link is None or not self._users:
                self.close(None)  # another thread may have closed the client during the handshake
                raise _closed()
            return self._link

    def borrow(self) -> StoreConnection:
        """Return a connection for the caller's exclusive use.  The caller must give it back or close it."""
        link = self._link
        if link is None or link.ended:
            link = self.link()
        return link.borrow()

    def run[T](self, steps: Steps[T]) -> T:
        """Run an operation, and wait for its result."""
        try:
            request = next(steps)
        except StopIteration as stop:
            return stop.value  # type: ignore[no-any-return]
        connection = self.borrow()
        try:
            return connection.run(steps, request)
        finally:
            connection.give_back()

    def share_cache(self, cache: PageCache) -> PageCache:
        """Return the table's existing cache; if it has none, register `cache` and return it."""
        with self._mutex:
            return self.caches.setdefault(cache.number, cache)

    def _after_fork(self) -> None:
        self._mutex = threading.RLock()
        link, self._link = self._link, None
        if link is not None:
            link.abandon()


_clients: weakref.WeakSet[StoreClient] = weakref.WeakSet()


def _after_fork() -> None:
    for client in list(_clients):
        client._after_fork()


fork_hooks.in_child.append(_after_fork)
