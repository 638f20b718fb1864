"""The lease calls of the blocking client, and the thread that reports the end of leases.

The lease commands use this module directly, because they start faster without pages and data objects.
"""

import math
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import Self

from dsm.base.public import public
from dsm.base.units import Duration
from dsm.client import lease as leases
from dsm.client.connection import ServerConnection
from dsm.client.expiry import DueLease, ExpirySchedule
from dsm.client.lease import ClientLease, ServerLeaseInfo, ignoring_release_errors
from dsm.client.pipeline import Pipeline
from dsm.client.protocol import Buffer, Reply, closed_error
from dsm.errors import DSMError
from dsm.protocol.wire.address import show_address
from dsm.services.protocol.wire.lease_service import unpack_figures
from dsm.system.callbacks import Callback, Callbacks, check_callback

#: How long `close` waits for the thread that reports the end of leases.
_CLOSE_S = 1.0


class LeaseCalls:
    """The methods of `LeaseClient` for leases.  Creating an instance connects it."""

    def __init__(self, connection: ServerConnection) -> None:
        with connection.lock:
            connection.connect()
        self._connection = connection
        self._expiry_thread: ExpiryThread | None = None
        self._mutex = threading.RLock()  # a signal handler may close the client
        _clients.add(self)

    @property
    def address(self) -> str:
        """The server's address, as ``HOST:PORT``."""
        return show_address(*self._connection.address)

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._connection.closed

    # -- leases ------------------------------------------------------------------------------------------

    def lease(self, nbytes: int | str, duration: Duration) -> RemoteLease:
        """Lease memory for a limited time.

        Parameters
        ----------
        nbytes : int or str
            Size in bytes, or text like ``"64K"``.  The memory is zeroed.
        duration : float or str
            Seconds, or text like ``"60s"``, ``"250ms"``, ``"5m"``.

        Returns
        -------
        RemoteLease
            The lease.  As a context manager, it releases itself at the end of the block.

        Raises
        ------
        FullError
            The server currently has no room.
        TooLargeError
            The server can never lease that much.
        UsageError
            An argument is invalid.
        """
        return RemoteLease(self, leases.leased(self._connection.ask(*leases.lease_request(nbytes, duration))))

    def open(self, token: str) -> RemoteLease:
        """Open the lease that a token refers to.

        Raises
        ------
        LeaseExpiredError
            The lease has ended.
        UnknownLeaseError
            The server has no lease with this id and key.
        UsageError
            The text is not a token.
        """
        return RemoteLease(self, leases.opened(token, self._connection.ask(*leases.open_request(token))))

    def leases(self) -> list[ServerLeaseInfo]:
        """Return the server's leases without their keys, in order of expiry."""
        found: list[ServerLeaseInfo] = []
        while not leases.listed(found, self._connection.ask(*leases.list_request(len(found)))):
            pass
        return found

    def figures(self) -> dict[str, int]:
        """Return the server's counters by name: bytes in use and free, leases, requests."""
        return unpack_figures(self._connection.ask(*leases.FIGURES)[0])

    def ping(self) -> float:
        """Return the duration of a round trip to the server in seconds."""
        start = time.perf_counter()
        self._connection.ask(*leases.PING)
        return time.perf_counter() - start

    def pipeline(self) -> Pipeline:
        """Return a context manager that collects requests and sends them together when its block ends."""
        return Pipeline(self._connection)

    # -- lifecycle ---------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection.  Leases remain until they expire.  Calling this again has no effect."""
        self._connection.close()  # no expiry thread can start after this
        with self._mutex:
            thread, self._expiry_thread = self._expiry_thread, None
        if thread is not None:
            thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<dsm.LeaseClient of {self.address}{', closed' if self.closed else ''}>"

    def _watch(self, lease: RemoteLease, callback: Callback) -> None:
        """Call ``callback(lease)`` when `lease` has ended."""
        check_callback(callback)
        with self._mutex:
            if self.closed:
                raise closed_error()
            if self._expiry_thread is None:
                self._expiry_thread = ExpiryThread(self._connection.clone())
            self._expiry_thread.add(lease, callback)

    def _set_deadline(self, lease: RemoteLease, deadline: float) -> None:
        """Update the deadline of a lease that was renewed or released through its handle."""
        with self._mutex:
            if self._expiry_thread is None:
                lease._deadline = deadline
            else:
                self._expiry_thread.set_deadline(lease, deadline)

    def _after_fork(self) -> None:
        self._mutex = threading.RLock()
        thread, self._expiry_thread = self._expiry_thread, None
        if thread is not None:
            thread.connection.after_fork()
        self._connection.after_fork()


_clients: weakref.WeakSet[LeaseCalls] = weakref.WeakSet()


def _after_fork() -> None:
    """In a forked child, make each client reconnect, because the old connections belong to the parent."""
    for client in list(_clients):
        client._after_fork()


os.register_at_fork(after_in_child=_after_fork)


@public
class RemoteLease(ClientLease):
    """A lease on a lease server, as returned by `LeaseClient.lease` and `LeaseClient.open`.

    If used as a context manager, it releases the lease at the end.  Threads may share a lease, but they take
    turns on the client's connection.
    """

    def __init__(self, client: LeaseCalls, fields: leases.HandleFields) -> None:
        super().__init__(fields)
        self._client = client
        self._ask = client._connection.ask

    def get(self, offset: int = 0, n: int | None = None) -> bytes:
        """Read bytes from the lease.

        Parameters
        ----------
        offset : int, default 0
            Position of the first byte.
        n : int, optional
            Number of bytes (default: all bytes from `offset` to the end).

        Raises
        ------
        LeaseExpiredError
            The lease has ended.
        UnknownLeaseError
            The server does not know the lease, perhaps because it ended long ago.
        UsageError
            The range is not inside the lease.
        """
        return self._ask(*self._get_request(offset, n))[0]

    def set(self, data: Buffer, offset: int = 0) -> None:
        """Write bytes to the lease.

        Parameters
        ----------
        data : bytes-like
            Any object with contiguous bytes, including an array.
        offset : int, default 0
            Position of the first byte.

        Raises
        ------
        NotPermittedError
            This handle has only the read key.
        LeaseExpiredError, UnknownLeaseError, UsageError
            Under the same conditions as for `get`.
        """
        self._ask(*self._set_request(data, offset))

    def renew(self, duration: Duration) -> None:
        """Renew the lease so that it expires `duration` from now (seconds, or text like ``"60s"``)."""
        request = self._renew_request(duration)
        asked = time.monotonic()
        self._ask(*request)
        self._client._set_deadline(self, asked + request[2] / 1000)

    def release(self) -> None:
        """End the lease immediately.  The server zeroes the memory before leasing it again."""
        self._ask(*self._release_request())
        self._client._set_deadline(self, -math.inf)

    def on_expiry(self, callback: Callable[[RemoteLease], object]) -> None:
        """Call ``callback(lease)`` once, in a background thread, when the lease has ended.

        A lease ends when it expires or when this handle releases it.  Renewing the lease postpones the
        callback.  If another handle releases the lease, the callback is called only when the lease would have
        expired.  Exceptions in the callback are logged (logger ``dsm``).  Once the client is closed, no
        callbacks are called.

        Raises
        ------
        UsageError
            `callback` is not callable.
        ClosedError
            The client is closed.
        """
        self._client._watch(self, callback)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._key is not None and not self._released:
            with ignoring_release_errors(error):
                self.release()


class ExpiryThread:
    """Triggers the callbacks of leases that have ended.  The thread runs only while it has leases to watch.

    Parameters
    ----------
    connection
        The thread's own connection, for asking the server about leases.
    """

    def __init__(self, connection: ServerConnection) -> None:
        self.connection = connection
        #: Guards the fields below and the deadlines of the client's leases; notified when either changes.
        self._changed = threading.Condition()
        self._schedule: ExpirySchedule[RemoteLease] = ExpirySchedule()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._callbacks = Callbacks("lease-client-callbacks")  # no "dsm-" prefix: it runs the program's code

    def add(self, lease: RemoteLease, callback: Callback) -> None:
        """Call ``callback(lease)`` when `lease` has ended."""
        with self._changed:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="dsm-expiry", daemon=True)
                thread.start()
                self._thread = thread
            self._schedule.add(lease, callback)
            self._changed.notify()

    def set_deadline(self, lease: RemoteLease, deadline: float) -> None:
        """Update the deadline of a lease that was renewed or released through its handle."""
        with self._changed:
            lease._deadline = deadline
            self._schedule.reschedule(lease)
            self._changed.notify()

    def close(self) -> None:
        """End the thread.  No callbacks are called after this.

        This does not wait for a callback that is running, or for the thread to finish connecting.
        """
        with self._changed:
            self._closed = True
            self._schedule.clear()
            thread = self._thread
            self._changed.notify()
        self._callbacks.close()
        self.connection.close()
        if thread is not None and thread is not threading.current_thread():
            thread.join(_CLOSE_S)

    def _run(self) -> None:
        while (due := self._next()) is not None:
            if self._has_ended(due):
                self._callbacks.call(due.callback, due.lease)
            del due  # do not keep the lease alive while waiting for the next one

    def _next(self) -> DueLease[RemoteLease] | None:
        """Wait until a lease reaches its deadline, and return it.  Return None if the thread should exit."""
        with self._changed:
            while (delay := self._schedule.delay(time.monotonic())) is not None:
                if delay <= 0:
                    return self._schedule.take()
                self._changed.wait(delay)
            self._thread = None
            with self.connection.lock:
                self.connection.drop()
            return None

    def _has_ended(self, due: DueLease[RemoteLease]) -> bool:
        if due.request is None:
            return True
        asked = time.monotonic()
        answer: Reply | DSMError
        try:
            answer = self.connection.ask(*due.request)
        except DSMError as error:
            answer = error
        with self._changed:
            return self._closed or self._schedule.has_ended(due, asked, time.monotonic(), answer)
