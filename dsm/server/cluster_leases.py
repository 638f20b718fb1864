"""Lets clients of a server use the cluster's leases, and lets the cluster map the server's leases.

A request on a cluster lease may have to wait for other nodes, so it runs in one of a few threads,
never in the server's loop.  The thread first pins the lease's pages, because a page fault would stop every
thread of the interpreter.

When a process in the cluster opens one of the server's leases, the lease moves into the cluster.  Its bytes
are copied into a new region, which the server then accesses as any other process would (see
`dsm.services.worker.leases.servers`).
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from _queue import SimpleQueue  # the program may have its own queue.py
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dsm.base.limits import (
    LEASE_LINGER_S,
    LEASE_SERVER_WAIT_S,
    MAX_FOREIGN_LEASES,
    MAX_FOREIGN_TRANSFER_BYTES,
)
from dsm.errors import (
    ClosedError,
    DSMError,
    InternalError,
    LeaseExpiredError,
    LimitError,
    NotPermittedError,
    PageTimeoutError,
    TooLargeError,
    UnknownLeaseError,
)
from dsm.protocol.wire.memory.mapped_leases import MapLease
from dsm.server.leases import (
    Allocation,
    MovingError,
    ServerLeases,
    checked_count,
    unknown_lease,
)
from dsm.server.loop_calls import LoopCalls, now_ms
from dsm.server.memory import ServerMemory
from dsm.services.protocol.leases.lease_token import show_id
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import ID_BYTES, ROW, LeaseEntry, LeaseOp
from dsm.system.log import logger

if TYPE_CHECKING:
    from dsm.services.protocol.leases.lease_table import LeaseRecord
    from dsm.services.worker.leases.held import HeldLease
    from dsm.services.worker.leases.lease import Lease
    from dsm.worker.node import Node

#: Maximum number of threads that wait for other nodes.
_THREADS: Final = 4
#: Number of bytes to copy before other threads get a turn.
_PIECE_BYTES: Final = 4 * 1024 * 1024
#: Maximum number of partly read lease lists to keep.  Each client has at most one.
_MAX_LISTS: Final = 8


@dataclass(eq=False)
class ClusterLeases:
    """A lease server's access to the cluster.

    Parameters
    ----------
    node
        The server's node.
    calls
        Runs functions in the server's loop.
    leases, memory
        The server's leases and memory, which are used only in the loop's thread.
    receives_into
        ``receives_into(allocation, cut)`` returns whether a client is writing to a lease of the server.  If
        `cut` is true, it also closes the connections of such clients.
    """

    node: Node
    calls: LoopCalls
    leases: ServerLeases
    memory: ServerMemory
    receives_into: Callable[[Allocation, bool], bool]

    def __post_init__(self) -> None:
        #: Jobs for the threads; None ends one thread.
        self._jobs = SimpleQueue[Callable[[], None] | None]()
        self._threads = 0
        #: Open leases of the cluster by id and key, oldest first.
        self._open: dict[bytes, Lease] = {}
        #: Leases that are no longer referenced by `_open`, a connection or a job.
        self._unused: deque[HeldLease] = deque()
        self._mutex = threading.Lock()
        #: Held while a lease of this server is starting to move, and notified when a move has ended.
        self._moves = threading.Condition()
        #: The lease list that each client is still reading, oldest first.
        self._lists: OrderedDict[object, bytes] = OrderedDict()
        self._stop_serving = self.node._services.served.serve(self._map_lease)

    def close(self) -> None:
        """Tell the threads to end, without waiting for them."""
        self._stop_serving()
        for _ in range(self._threads):
            self._jobs.put(None)
        with self._mutex:
            self._open.clear()
        self._close_unused()

    # -- threads -----------------------------------------------------------------------------------------

    def run[T](self, name: str, function: Callable[[], T], done: Callable[[T | DSMError], None]) -> None:
        """Run a function in a thread, then call ``done(result or error)`` in the loop's thread.

        Only the loop's thread may call this.  `name` describes the request in error messages.
        """

        def job() -> None:
            result: T | DSMError
            try:
                result = function()
            except DSMError as error:
                result = error
            except Exception as error:  # a bug, which must not end the thread
                logger.exception("%s of a lease client failed", name)
                result = InternalError(f"{name} failed in the lease server: {error!r}")
            self.calls.call(lambda: done(result))

        if self._threads < _THREADS:
            try:
                threading.Thread(target=self._work, name="dsm-server-cluster", daemon=True).start()
                self._threads += 1
            except RuntimeError as error:
                logger.warning("a lease server cannot start a thread: %s", error)
                if not self._threads:
                    failure = LimitError(f"the lease server cannot start a thread: {error}. Try again later")
                    self.calls.call(lambda: done(failure))
                    return
        self._jobs.put(job)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()
            del job  # drop the job's reference to its lease
            self._close_unused()

    # -- requests of clients, in a thread ----------------------------------------------------------------

    def open(self, token: bytes) -> Lease:
        """Return the cluster's lease that matches the id and key in `token`.

        Raises
        ------
        UnknownLeaseError
            No lease has this id and key.
        """
        with self._mutex:
            lease = self._open.get(token)
        if lease is not None and lease.expires_in > 0:
            return lease
        other_servers = len(self.node._services.served) > 1  # one of them might have the lease
        try:
            lease = self.node._open_lease(token[:ID_BYTES], token[ID_BYTES:], other_servers)
        except NotPermittedError, UnknownLeaseError:
            raise unknown_lease(token[:ID_BYTES]) from None
        weakref.finalize(lease, self._unused.append, lease._held).atexit = False
        with self._mutex:
            self._open.pop(token, None)
            self._open[token] = lease
            while len(self._open) > MAX_FOREIGN_LEASES:
                del self._open[next(iter(self._open))]
        return lease

    def reply(self, lease: Lease, op: int, number: int, offset: int, count: int) -> list[bytes]:
        """Carry out a request other than SET; return the parts of the reply."""
        if op == LeaseOp.GET:
            data = self._pinned(lease, offset, count, False, lambda: lease.get(offset, count))
            return [wire.REPLY.pack(op, 0, 0, number, count, count, _remaining_ms(lease)), data]
        if op == LeaseOp.RENEW:
            lease.renew(offset / 1000)
            return [wire.reply(op, number, b"", lease.nbytes, offset)]
        if op == LeaseOp.RELEASE:
            lease.release()
            return [wire.reply(op, number, b"", lease.nbytes)]
        remaining = _remaining_ms(lease)
        if not remaining:
            raise LeaseExpiredError(f"lease {lease.id} has ended. Take a new lease, and renew it in time")
        row = LeaseEntry(lease.id.bytes, lease.nbytes, remaining, 0, lease.writable)
        return [wire.reply(op, number, row.pack(), lease.nbytes, remaining)]

    def set(self, lease: Lease, number: int, offset: int, data: memoryview) -> list[bytes]:
        """Carry out a SET; return the reply."""
        self._pinned(lease, offset, len(data), True, lambda: lease.set(data, offset))
        if lease._region.options.replicas:  # a remote client has no other way to release
            self.node.release()
        return [wire.reply(LeaseOp.SET, number, b"", len(data), _remaining_ms(lease))]

    def _pinned[T](self, lease: Lease, offset: int, count: int, write: bool, use: Callable[[], T]) -> T:
        if not count:
            return use()
        with self.node.pin(lease.array(count, "u1", offset), write=write):
            return use()

    def _close_unused(self) -> None:
        """Unmap leases that are no longer used here, because their regions would otherwise accumulate."""
        while self._unused:
            with contextlib.suppress(IndexError, DSMError):  # another thread was faster, or the node ended
                self.node._services.leases.close_handle(self._unused.popleft())

    # -- lists of leases ---------------------------------------------------------------------------------

    def list_leases(self, client: object, number: int, skip: int, most: int) -> list[bytes]:
        """Return the reply to LIST, with the leases of this server and of the cluster."""
        with self._mutex:
            kept = self._lists.pop(client, None)
        rows = kept if skip and kept is not None else self._all_rows()
        first, last = skip * ROW.size, (skip + most) * ROW.size
        if last < len(rows):
            with self._mutex:
                self._lists[client] = rows
                while len(self._lists) > _MAX_LISTS:
                    self._lists.popitem(last=False)
        return [wire.reply(LeaseOp.LIST, number, rows[first:last], len(rows) // ROW.size)]

    def forget(self, client: object) -> None:
        """Discard the LIST results kept for a client that has disconnected."""
        with self._mutex:
            self._lists.pop(client, None)

    def _all_rows(self) -> bytes:
        """Return the rows of all leases, in order of expiry."""
        leases = self.leases
        records, now = self.calls.ask(lambda: (leases.table.live(), now_ms()))
        # Index the rows by id, because a lease that is currently moving is in both lists.
        rows = {record.id: leases.row(record, now) for record in records if record.deadline_ms > now}
        for each in self.node.leases():
            remaining, age = round(each.expires_in * 1000), round(each.age * 1000)
            rows[each.id.bytes] = LeaseEntry(each.id.bytes, each.nbytes, remaining, age, mapped=True)
        return b"".join(row.pack() for row in sorted(rows.values(), key=lambda row: row.remaining_ms))

    # -- moving leases of this server into the cluster ---------------------------------------------------

    def _map_lease(self, request: MapLease) -> bool:
        """Move a lease into the cluster; return False if this server does not have it."""
        record = self._begin_move(request)
        if record is None:
            return False
        allocation: Allocation = record.place
        moved = False
        try:
            self._wait_for_writers(allocation)
            start = allocation.address - self.memory.address
            source = self.memory.view[start : start + allocation.nbytes]

            def fill(target: memoryview) -> None:
                # The source and the destination are both zero where nothing was written.
                for low in range(allocation.low, allocation.high, _PIECE_BYTES):
                    high = min(allocation.high, low + _PIECE_BYTES)
                    target[low:high] = source[low:high]

            remaining = self.calls.ask(lambda: record.remaining_ms(now_ms()))
            if not remaining:
                raise LeaseExpiredError(
                    f"lease {show_id(record.id)} has expired. Take a new lease, and renew it in time"
                )
            self.node._services.served.adopt(record, remaining, fill)
            moved = True
        finally:
            with self._moves:
                # The waiting threads wake up when this thread releases the condition, after the move has
                # ended.
                self._moves.notify_all()
                self.calls.ask(lambda: self.leases.end_move(allocation, moved))
        return True

    def _begin_move(self, request: MapLease) -> LeaseRecord | None:
        """Begin moving a lease; return None if this server does not have the lease or has shut down.

        If the lease is already moving, because a process opened it with the other key, wait until that move
        has ended.
        """
        leases, ask = self.leases, self.calls.ask
        deadline = time.monotonic() + LEASE_SERVER_WAIT_S
        with self._moves:
            try:
                while ask(lambda: leases.has(request.id)):
                    try:
                        return ask(lambda: leases.begin_move(request.id + request.key, now_ms()))
                    except MovingError:
                        if not self._moves.wait(deadline - time.monotonic()):
                            raise PageTimeoutError(
                                f"cannot map lease {show_id(request.id)}: its move into the cluster did not "
                                f"finish within {LEASE_SERVER_WAIT_S:g} s, because a node is not answering. "
                                "Try again"
                            ) from None
            except ClosedError:
                if not self.calls.ended.is_set():  # the lease ended, not the server
                    raise
        return None

    def _wait_for_writers(self, allocation: Allocation) -> None:
        """Wait for clients to finish writing to a lease; disconnect them after `LEASE_LINGER_S`."""
        deadline = time.monotonic() + LEASE_LINGER_S
        while self.calls.ask(lambda: self.receives_into(allocation, time.monotonic() > deadline)):
            time.sleep(0.002)


def check_range(lease: Lease, op: int, offset: int, count: int) -> int:
    """Check a GET or SET on a cluster lease before receiving any bytes; return the number of bytes."""
    count = checked_count(lease.id.bytes, lease.nbytes, offset, count)
    if count > MAX_FOREIGN_TRANSFER_BYTES:
        raise TooLargeError(
            f"cannot transfer {count} bytes: the limit for a cluster lease is "
            f"{MAX_FOREIGN_TRANSFER_BYTES} bytes per request. Transfer them in parts"
        )
    if op == LeaseOp.SET and not lease.writable:
        raise NotPermittedError(
            f"cannot write to lease {lease.id}: you passed its read key. Use its write key (Lease.token)"
        )
    return count


def _remaining_ms(lease: Lease) -> int:
    return round(lease.expires_in * 1000)
