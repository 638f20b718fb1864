"""Mapped leases, which give a worker a piece of the cluster's memory for a limited time.

This module contains `Lease` and the functions that take, open and list leases.  Only the coordinator decides
when a lease ends.  Each process counts down the remaining time that the coordinator last reported.  It
therefore never uses a lease past its expiry.  When the time is up, it asks the coordinator again, because the
lease may have been renewed.

The process that takes a lease generates its id and keys.  At first, the coordinator receives only digests of
the keys; it does not see the actual key until a process uses it.
"""

import contextlib
import os
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from dsm.base import arguments, dtypes, masks, units
from dsm.base.limits import MAX_REGION_BYTES
from dsm.base.public import public
from dsm.base.units import Duration
from dsm.errors import ClosedError, LeaseExpiredError, TooLargeError, UsageError
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import mapped_leases
from dsm.services.protocol.leases.lease_handle import LeaseHandle
from dsm.services.protocol.leases.lease_table import digest
from dsm.services.protocol.leases.lease_token import ID_BYTES, KEY_BYTES, parse_token, random_id, show_id
from dsm.services.worker.leases.held import HeldLease, HeldLeases
from dsm.system.callbacks import check_callback
from dsm.worker.arrays import elements, paging
from dsm.worker.arrays.reference import LeaseRef
from dsm.worker.arrays.regions import Region
from dsm.worker.compat.cleanup import always_runs
from dsm.worker.runtime import threads
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.region_labels import LEASE_IS_OVER

#: If a copy is longer than this, one request fetches all its pages in advance.
_BULK_BYTES = 64 * 1024


class _ReadOnly:
    """Exposes the bytes of a region to numpy as an array that cannot be made writeable."""

    def __init__(self, region: Region) -> None:
        self._region = region

    @property
    def __array_interface__(self) -> dict[str, Any]:
        address, _ = self._region.__array_interface__["data"]
        return {**self._region.__array_interface__, "data": (address, True)}


@public
class Lease(LeaseHandle):
    """Memory in the cluster that is leased for a limited time.  `Node.lease` and `Node.open_lease` return it.

    Every lease has its own pages, which are initially zero and are never reused for another lease.  After the
    lease has expired or has been released, calling its methods or accessing its arrays raises
    `LeaseExpiredError`.  When used as a context manager, the object releases the lease at the end of the
    block.

    Attributes
    ----------
    id : uuid.UUID
        Id of the lease, which is the same in every worker and is not secret.
    nbytes : int
        Size in bytes.
    key : bytes or None
        The write key, which also allows renewing and releasing the lease; None if the lease was opened with
        the read key.
    read_key : bytes or None
        The read key; None if the lease was opened with the write key.
    """

    def __init__(
        self,
        leases: HeldLeases,
        region: Region,
        held: HeldLease,
        identity: bytes,
        write_key: bytes | None,
        read_key: bytes | None,
    ) -> None:
        super().__init__(identity, write_key, read_key, region.size)
        self._leases = leases
        self._attachment = leases.attachment
        self._region = region
        self._held = held
        self.id = uuid.UUID(bytes=identity)
        self._memory: np.ndarray[Any, Any] = np.asarray(
            region if write_key is not None else _ReadOnly(region)
        )

    # -- properties --------------------------------------------------------------------------------------

    @property
    def expires_in(self) -> float:
        """A lower bound on the seconds until the lease expires; 0.0 once it has ended.

        The value counts down from the remaining time that the coordinator
        last reported.  When it reaches zero, this process asks the
        coordinator again, because another process may have renewed the lease.  If another process shortens
        the lease, this process does not notice until the lease ends.
        """
        alive = self._held.known_alive
        while not self._held.ended:
            left = self._held.remaining_ns
            if alive and left > 0:
                return left / 1e9
            try:
                self._ask_time()
            except LeaseExpiredError:
                break
            alive = True
        return 0.0

    # -- memory ------------------------------------------------------------------------------------------

    @property
    def buffer(self) -> memoryview:
        """The lease's memory as a memoryview of bytes, which is read-only without the write key."""
        self._check()
        memory: Any = self._memory
        elements.note(memory)
        return memoryview(memory)

    def array(
        self,
        shape: dtypes.ShapeLike | None = None,
        dtype: npt.DTypeLike = "u1",
        offset: int = 0,
        order: str = "C",
    ) -> np.ndarray[Any, Any]:
        """Return the lease's memory, or a part of it, as an array.  The memory is not copied.

        Parameters
        ----------
        shape
            An integer or a tuple of integers.  None means one dimension that extends to the end of the lease.
        dtype
            Any dtype without Python objects.
        offset
            Offset of the array within the lease, in bytes.
        order
            ``"C"`` or ``"F"``.

        Returns
        -------
        numpy.ndarray
            The array, which is read-only if the lease was opened with its read key.

        Raises
        ------
        UsageError
            The array does not fit into the lease, or `shape` is None and the rest of the lease is not a whole
            number of items.
        LeaseExpiredError
            The lease has ended.
        """
        self._check()
        if shape is None:
            start = arguments.as_integer(offset, "offset", "Pass an integer number of bytes")
            size = dtypes.check_dtype(dtype).itemsize
            if not size or not 0 <= start <= self.nbytes or (self.nbytes - start) % size:
                raise UsageError(
                    f"the bytes of {self!r} from offset {start} on are not a whole number of {size}-byte "
                    "items; pass a shape"
                )
            shape = (self.nbytes - start) // size
        return self._region._cut(self._memory, shape, dtype, offset, order)

    def get(self, offset: int = 0, n: int | None = None) -> bytes:
        """Return a copy of some or all of the lease's bytes.

        Parameters
        ----------
        offset
            Offset of the first byte.
        n
            Number of bytes; None: all bytes up to the end.

        Raises
        ------
        UsageError
            Some of the bytes are outside the lease.
        LeaseExpiredError
            The lease has ended.
        """
        first, count = self._range(offset, n)
        self._check()
        return self._guarded(first, count, False, lambda part: part.tobytes())

    def set(self, data: Any, offset: int = 0) -> None:
        """Write bytes to the lease.

        Parameters
        ----------
        data
            Bytes, or any object with a contiguous buffer.
        offset
            Where to write the first byte.

        Raises
        ------
        UsageError
            The bytes do not fit into the lease, or `data` has no buffer.
        NotPermittedError
            The lease was opened with the read key.
        LeaseExpiredError
            The lease has ended.
        """
        masks.check_unmasked(data, "write the array to a lease")
        try:
            source = np.frombuffer(memoryview(data).cast("B"), "u1")
        except (TypeError, ValueError) as error:
            raise UsageError(
                f"cannot write data of type {type(data).__name__} to a lease ({error}); "
                "pass bytes, a contiguous array, or its view('u1')"
            ) from None
        first, count = self._range(offset, len(source))
        self._check()
        self._need_write_key("written to")

        def write(part: np.ndarray[Any, Any]) -> None:
            elements.note(part)
            part[:] = source

        self._guarded(first, count, True, write)

    def _guarded[R](self, first: int, count: int, write: bool, use: Callable[[np.ndarray[Any, Any]], R]) -> R:
        """Call `use` with a part of the memory, and make sure that the lease was alive during the call."""
        part = self._memory[first : first + count]
        try:
            if count > _BULK_BYTES:
                paging.prefetch(part, self._leases.regions, write)
            result = use(part)
            self._attachment.raiser.check()
        except ClosedError, UsageError:
            self._check()
            raise
        if not self._held.known_alive:
            self._check()
        return result

    # -- time --------------------------------------------------------------------------------------------

    def renew(self, duration: Duration) -> None:
        """Renew the lease so that it expires `duration` from now, which may be earlier or later than before.

        Parameters
        ----------
        duration
            A number of seconds, or text such as ``"250ms"``, ``"60s"``, ``"5m"`` or ``"1h"``.

        Raises
        ------
        LeaseExpiredError
            The lease has already ended.
        NotPermittedError
            The lease was opened with the read key.
        UsageError
            The duration is invalid.
        """
        duration_ms = units.milliseconds_of(duration)
        self._check()
        self._need_write_key("renewed")
        assert self.key is not None
        self._update_time(mapped_leases.RenewLease(self.id.bytes, self.key, duration_ms))

    @threads.finishes_elsewhere
    def release(self) -> None:
        """End the lease for every process, and free its memory.

        This method returns when no process can access the memory any more.  It does not wait for processes
        that are stopped.

        Raises
        ------
        LeaseExpiredError
            The lease has already ended.
        NotPermittedError
            The lease was opened with the read key.
        """
        self._check()
        self._need_write_key("released")
        assert self.key is not None
        self._call(mapped_leases.ReleaseLease(self.id.bytes, self.key), control.Done)
        self._leases.end(self._held.number)

    def on_expiry(self, callback: Callable[[Lease], object]) -> None:
        """Call ``callback(lease)`` once, in another thread, when the lease ends.

        The callback runs whether the lease expires or any process releases it.  All callbacks in this process
        run one at a time in the same thread.  If a callback raises an exception, the logger ``dsm`` logs it.
        If this process closes its node first, the callbacks are not called.

        Parameters
        ----------
        callback
            A function that takes this `Lease`.  A lease can have any number of callbacks.  If the lease has
            already ended, the callback runs immediately.

        Raises
        ------
        UsageError
            `callback` is not callable.
        """
        check_callback(callback)
        self._leases.on_end(self._held, callback, self)

    def _update_time(self, request: mapped_leases.RenewLease | mapped_leases.GetLeaseTime) -> None:
        """Send a request to the coordinator, and record the remaining time from its answer."""
        requested_ns, mark = time.monotonic_ns(), self._held.poison_mark
        answer = self._call(request, mapped_leases.LeaseTime)
        self._held.update(answer.remaining_ns, requested_ns, mark)

    def _call[R](self, request: mapped_leases.Request, expect: type[R]) -> R:
        """Send a request to the coordinator.  If it answers that the lease has ended, close the lease."""
        try:
            return self._attachment.session.call(request, expect)[0]
        except LeaseExpiredError:
            self._leases.end(self._held.number)
            raise

    def _ask_time(self) -> None:
        self._update_time(mapped_leases.GetLeaseTime(self.id.bytes, self._best_key))

    # -- checks ------------------------------------------------------------------------------------------

    def _check(self) -> None:
        """Raise an error if the lease has ended.  Ask the coordinator if this process cannot be sure."""
        if self._held.ended:
            raise LeaseExpiredError(f"lease {self.id} {LEASE_IS_OVER}")
        if self._attachment.closed:
            raise ClosedError(f"cannot use {self!r}: this process has closed its node; attach again")
        if not self._held.known_alive:
            self._ask_time()

    # -- protocols ---------------------------------------------------------------------------------------

    def __enter__(self) -> Lease:
        self._check()
        return self

    @always_runs
    def __exit__(self, *_: object) -> None:
        """Release the lease, unless it has already ended or was opened with the read key."""
        if self.key is not None and not self._held.ended and not self._attachment.closed:
            with contextlib.suppress(LeaseExpiredError):
                self.release()

    def __repr__(self) -> str:
        access = "" if self.writable else ", read-only"
        ended = ", ended" if self._held.ended else ""
        return f"<dsm.Lease {self.id}: {self.nbytes} bytes{access}{ended}>"

    def __reduce__(self) -> tuple[Any, ...]:
        self._check()  # a pool waits forever for a task that its worker cannot unpickle
        return _open_reference, (self._as_ref(),)

    def _as_ref(self) -> LeaseRef:
        return LeaseRef(self._attachment.cluster, self.id, self._best_key)


def _open_reference(reference: LeaseRef) -> Lease:
    lease: Lease = reference.lease()
    return lease


@public
@dataclass(frozen=True)
class LeaseInfo:
    """Describes a mapped lease without revealing its keys.  `Node.leases` returns these objects.

    Attributes
    ----------
    id
        The same as `Lease.id`.
    nbytes
        The requested size in bytes.
    expires_in, age
        Seconds until the lease expires, and seconds since it was first mapped.
    node
        The node that the lease was taken on.  If it dies without a backup, the lease's pages are lost.
    region
        Number of the lease's region.
    heap
        Name of the heap whose limit the lease counts towards, or None.
    """

    id: uuid.UUID
    nbytes: int
    expires_in: float
    age: float
    node: int
    region: int
    heap: str | None


def take_lease(leases: HeldLeases, nbytes: int | str, duration: Duration, heap: Any) -> Lease:
    """Take a new lease; see `Node.lease`."""
    size = units.bytes_of(nbytes, "nbytes")
    duration_ms = units.milliseconds_of(duration)
    if size < 1:
        raise UsageError("cannot lease 0 bytes: the minimum is 1")
    if size > MAX_REGION_BYTES:
        raise TooLargeError(
            f"cannot lease {units.show_bytes(size)}: the maximum is {units.show_bytes(MAX_REGION_BYTES)}. "
            "Divide it among several leases"
        )
    identity = random_id(os.urandom(ID_BYTES))
    write_key, read_key = os.urandom(KEY_BYTES), os.urandom(KEY_BYTES)
    request = mapped_leases.CreateLease(
        identity, size, duration_ms, digest(write_key), digest(read_key), _heap_name(heap)
    )
    return _map(
        leases, request, identity, write_key, read_key, mapped_leases.ReleaseLease(identity, write_key)
    )


def open_lease(leases: HeldLeases, identity: bytes, key: bytes, own: bool) -> Lease:
    """Open an existing lease.  If `own` is true, also search this process's own lease servers."""
    return _map(leases, mapped_leases.OpenLease(identity, key, own), identity, key, None, None)


def list_leases(attachment: Attachment) -> list[LeaseInfo]:
    """Return all mapped leases in the cluster, oldest first."""
    found: list[LeaseInfo] = []
    while True:
        after = found[-1].region if found else 0
        part, _ = attachment.session.call(mapped_leases.ListLeases(after), mapped_leases.LeaseList)
        found += [
            LeaseInfo(
                uuid.UUID(bytes=row.id),
                row.nbytes,
                row.remaining_ns / 1e9,
                row.age_ns / 1e9,
                row.node,
                row.region,
                row.heap,
            )
            for row in part.rows
        ]
        if not part.more:
            return found


def _map(
    leases: HeldLeases,
    request: mapped_leases.CreateLease | mapped_leases.OpenLease,
    identity: bytes,
    key: bytes,
    read_key: bytes | None,
    undo: mapped_leases.ReleaseLease | None,
) -> Lease:
    """Take or open a lease, and map its memory.

    For a new lease, `key` is the write key.  For an existing lease, the reply says whether `key` is the write
    key or the read key.
    """
    leases.listen()
    requested_ns = time.monotonic_ns()
    found: list[HeldLease] = []

    def arrived(opened: mapped_leases.LeaseOpened) -> None:
        held = leases.add(opened.region.region, show_id(identity), opened.region.address)
        held.update(opened.remaining_ns, requested_ns, held.poison_mark)
        if opened.writable:
            held.write_key = key
        held.read_key = held.read_key or (read_key if opened.writable else key)
        found.append(held)

    opening = mapped_leases.OpenLease(identity, key)
    region, opened = leases.regions.lease(request, opening, show_id(identity), arrived, undo)
    if opened.writable:
        return Lease(leases, region, found[0], identity, key, read_key)
    return Lease(leases, region, found[0], identity, None, key)


def identity_of(what: Any, key: Any) -> tuple[bytes, bytes]:
    """Return the id and the key of a lease, which the caller passed as a token or separately.

    Raises
    ------
    UsageError
        The arguments are neither a token nor an id and a key.
    """
    if key is None:
        if isinstance(what, str):
            return parse_token(what)
        raise UsageError(
            f"{arguments.short_repr(what)} is not a lease token; pass Lease.token, or an id and a key"
        )
    if isinstance(what, uuid.UUID):
        identity = what.bytes
    elif isinstance(what, bytes) and len(what) == ID_BYTES:
        identity = what
    else:
        try:
            identity = uuid.UUID(what).bytes
        except ValueError, TypeError, AttributeError:
            given = what.partition(".")[0] if isinstance(what, str) else what  # never show a key
            raise UsageError(
                f"{arguments.short_repr(given)} is not a lease id; pass Lease.id, or a token without a key"
            ) from None
    if isinstance(key, str):
        try:
            key = bytes.fromhex(key)
        except ValueError:
            key = b""
    if not isinstance(key, bytes) or len(key) != KEY_BYTES:
        raise UsageError(f"invalid lease key; pass Lease.key or Lease.read_key, which have {KEY_BYTES} bytes")
    return identity, key


def _heap_name(heap: Any) -> str | None:
    name = heap if heap is None or isinstance(heap, str) else getattr(heap, "name", heap)
    return arguments.check_name(name, "the heap")
