"""dsm's own exceptions, and the status codes that represent them in messages between processes.

=====================  ==========================================================
cause                  classes
=====================  ==========================================================
the calling program    `UsageError`, `ClosedError`, `NotOwnerError`, `UnknownNameError`,
                       `WaitTimeoutError`, `LeaseExpiredError`, `UnknownLeaseError`,
                       `NotPermittedError`, `HeapCorruptionError`
another process        `PeerError`: `NodeLostError`, `PageLostError`, `PageTimeoutError`,
                       `AuthenticationError`, `WireError`, `OwnerDiedError`, `BrokenBarrierError`
a lost race            `ConflictError`
a limit                `LimitError`, `AddressRangeError`, `FullError`, `TooLargeError`
a bug in dsm           `InternalError`
=====================  ==========================================================

An error message has three parts: what failed, why, and what to do.
"""

from enum import IntEnum


class DSMError(Exception):
    """Base class of dsm's own exceptions.  Calls can also raise Python's, such as `OSError` for a file."""


class UsageError(DSMError, ValueError):
    """An argument is wrong, or the call is not allowed at this point."""


class UnknownNameError(UsageError, KeyError):
    """The cluster has no array, region or object with that name."""

    def __str__(self) -> str:
        return str(self.args[0]) if self.args else ""


class NotOwnerError(UsageError):
    """A thread used or released a lock that it does not hold, or released more units of a semaphore than its
    process had acquired.
    """


class ClosedError(DSMError):
    """The region was destroyed, or this process has closed its node."""


class LeaseExpiredError(ClosedError):
    """The lease has expired or was released, and its memory was freed."""


class UnknownLeaseError(UsageError, KeyError):
    """No lease has that id, or the lease ended long ago."""

    def __str__(self) -> str:
        return str(self.args[0]) if self.args else ""


class NotPermittedError(UsageError, PermissionError):
    """The array or object is read-only for this process, or a lease's key is wrong or allows only reading."""

    def __reduce__(self) -> tuple[object, ...]:
        # Otherwise, Dask rebuilds the error with ValueError.__new__, which cannot create an OSError.
        return type(self), self.args, vars(self)


class HeapCorruptionError(UsageError):
    """A heap in debug mode found that the program wrote outside a block or to a freed block."""


class WaitTimeoutError(DSMError, TimeoutError):
    """The caller's timeout expired.  The request was cancelled, so nothing was acquired."""


class ConflictError(DSMError):
    """Another writer changed a versioned page, or waiting for the page would cause a deadlock.  Nothing was
    written.
    """


class PeerError(DSMError):
    """Another process in the cluster failed.

    Attributes
    ----------
    region, page, peer
        If a memory access failed: the name of the region, the number of the page within the region, and the
        node that failed.  Each is None if it is unknown.
    """

    region: str | None = None
    page: int | None = None
    peer: int | None = None


class NodeLostError(PeerError, ConnectionError):
    """This node's manager has exited, or the cluster has declared this node dead."""


class PageLostError(PeerError):
    """The only copy of a page, or the state of a lock or another object, was on a node that died."""


class PageTimeoutError(PeerError, TimeoutError):
    """A node did not answer in time.  Nothing was lost, so you can try again."""


class OwnerDiedError(PeerError):
    """The owner of a lock died before releasing it.  The thread that gets this error holds the lock now."""


class BrokenBarrierError(PeerError):
    """A barrier cannot complete: a thread stopped waiting, a worker that the barrier needs has exited or
    closed its node, or the node that manages the barrier died.
    """


class AuthenticationError(PeerError):
    """The other process does not know the cluster's secret, or it belongs to another user."""


class WireError(PeerError):
    """The other process does not speak this version of dsm's protocol."""


class LimitError(DSMError):
    """A limit of dsm, the process or the machine was reached."""


class AddressRangeError(LimitError):
    """This process is already using a region's addresses for other memory."""


class FullError(LimitError):
    """There is not enough free memory for a lease or block.  Try again after some has been freed."""


class TooLargeError(LimitError):
    """A lease or block is too large: it would not fit even if all other leases or blocks were freed."""


class InternalError(DSMError, AssertionError):
    """One of dsm's internal checks failed, which is a bug.  Please report it, including the message."""


class Status(IntEnum):
    """The result code of a page fault or call, used in messages between processes."""

    OK = 0
    CLOSED = 1
    NODE_LOST = 2
    PAGE_LOST = 3
    PAGE_TIMEOUT = 4
    LIMIT = 5
    NOT_OWNER = 6
    CANCELLED = 7
    BROKEN = 8
    OWNER_DIED = 9
    USAGE = 10
    INTERNAL = 11
    UNKNOWN_NAME = 12
    TOO_LATE = 13
    AUTHENTICATION = 14
    WIRE = 15
    LEASE_EXPIRED = 16
    UNKNOWN_LEASE = 17
    NOT_PERMITTED = 18
    FULL = 19
    TOO_LARGE = 20
    HEAP_CORRUPTION = 21
    CONFLICT = 22


_BY_STATUS: dict[int, type[DSMError]] = {
    Status.CLOSED: ClosedError,
    Status.NODE_LOST: NodeLostError,
    Status.PAGE_LOST: PageLostError,
    Status.PAGE_TIMEOUT: PageTimeoutError,
    Status.LIMIT: LimitError,
    Status.NOT_OWNER: NotOwnerError,
    Status.BROKEN: BrokenBarrierError,
    Status.OWNER_DIED: OwnerDiedError,
    Status.USAGE: UsageError,
    Status.INTERNAL: InternalError,
    Status.UNKNOWN_NAME: UnknownNameError,
    Status.AUTHENTICATION: AuthenticationError,
    Status.WIRE: WireError,
    Status.LEASE_EXPIRED: LeaseExpiredError,
    Status.UNKNOWN_LEASE: UnknownLeaseError,
    Status.NOT_PERMITTED: NotPermittedError,
    Status.FULL: FullError,
    Status.TOO_LARGE: TooLargeError,
    Status.HEAP_CORRUPTION: HeapCorruptionError,
    Status.CONFLICT: ConflictError,
}


def error_for(status: int, message: str) -> DSMError:
    """Return an exception of the class that corresponds to `status`."""
    return _BY_STATUS.get(status, InternalError)(message)


def status_of(error: BaseException) -> Status:
    """Return the status that corresponds to the class of `error`, or `INTERNAL` if there is none."""
    for status, cls in _BY_STATUS.items():
        if type(error) is cls:
            return Status(status)
    return Status.INTERNAL
