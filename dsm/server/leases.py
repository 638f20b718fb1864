"""The leases of a server and their memory.  This module uses no clock, socket or thread.

Memory is free, leased, or being cleaned.  The memory of an ended lease is zeroed before it can be leased
again: the caller zeroes the memory that `next_to_clean` returns, then reports it with `cleaned`.  While a
reply is being sent from the memory (`hold`), cleaning waits for the last `let_go`.
"""

from collections import deque
from collections.abc import Callable

import msgspec

from dsm.base.limits import MAX_SERVER_LEASES, OS_PAGE_BYTES
from dsm.base.units import show_bytes
from dsm.errors import FullError, NotPermittedError, TooLargeError, UnknownLeaseError, UsageError
from dsm.services.protocol.heaps.pool import Pool
from dsm.services.protocol.leases.lease_table import LeaseRecord, LeaseTable
from dsm.services.protocol.leases.lease_token import show_id
from dsm.services.protocol.wire.lease_service import ID_BYTES, TO_THE_END, LeaseEntry


class Allocation(msgspec.Struct, eq=False):
    """The memory of one lease.

    Attributes
    ----------
    address, nbytes
        Address of the memory, and the requested size.
    deadline_ms
        When the lease expires; 0 once it has ended.
    low, high
        Range of offsets in which bytes may have been written.  `high` is 0 if none were written.
    transfers
        Number of replies that are being sent from the memory, plus 1 while the lease is moving.
    """

    id: bytes
    address: int
    nbytes: int
    low: int
    high: int = 0
    deadline_ms: int = 0
    transfers: int = 0
    #: True while the bytes are being copied into the cluster.  They must not change meanwhile.
    moving: bool = False
    #: Keys in `ServerLeases.readable` and `ServerLeases.writable` that refer to this lease.
    tokens: list[bytes] = msgspec.field(default_factory=list)

    @property
    def alive(self) -> bool:
        """Whether the lease is still alive."""
        return self.deadline_ms > 0

    def written(self, offset: int, nbytes: int) -> None:
        """Extend the written range (`low` to `high`) to include these bytes."""
        self.low = min(self.low, offset)
        self.high = max(self.high, offset + nbytes)


def unknown_lease(identity: bytes) -> UnknownLeaseError:
    """Return the error for a wrong id or key.  Both get the same error, so clients cannot probe for ids."""
    return UnknownLeaseError(
        f"no lease has the id {show_id(identity)} and this key, or it ended long ago. Check the token, or "
        "take a new lease"
    )


def checked_count(identity: bytes, size: int, offset: int, count: int) -> int:
    """Return the number of bytes in a request's range; raise `UsageError` unless the lease contains it."""
    if count == TO_THE_END and offset <= size:
        return size - offset
    if offset + count <= size:
        return count
    end = "" if count == TO_THE_END else f" to {offset + count}"
    raise UsageError(f"bytes {offset}{end} are outside lease {show_id(identity)}, which has {size} bytes")


class CleaningError(Exception):
    """Raised if a new lease must wait for memory to be cleaned; see `ServerLeases.waiting_for_memory`."""


class MovingError(Exception):
    """Raised if the lease is being moved into the cluster; see `ServerLeases.waiting_for_move`."""


class ServerLeases:
    """The leases of one server.

    Parameters
    ----------
    address, nbytes
        Address and size of the server's memory, which must be zeroed.
    """

    def __init__(self, address: int, nbytes: int) -> None:
        self.table = LeaseTable()
        self.pool = Pool()
        self.pool.add_extent(address, nbytes)
        self.size = nbytes
        #: The size of the largest lease that fits into an empty server.
        self.largest = self.pool.usage().largest_free
        #: Live leases by id and key, for keys that `table` has accepted.  Most requests find their lease
        #: here.
        self.readable: dict[bytes, Allocation] = {}
        self.writable: dict[bytes, Allocation] = {}
        #: Ended leases whose memory must be zeroed, and ended leases whose memory is still being sent.
        self._dirty: deque[Allocation] = deque()
        self._lingering: set[Allocation] = set()
        self.counts = dict.fromkeys(("opened", "released", "expired", "moved"), 0)
        #: Total requested size of live leases.
        self.leased_bytes = 0
        #: Total size of ended leases whose memory is not free yet.
        self.ended_bytes = 0
        #: Called when a lease has ended for any reason.
        self.on_end: Callable[[Allocation], None] = lambda allocation: None
        #: Functions to call once when memory has been cleaned.
        self.waiting_for_memory: list[Callable[[], None]] = []
        #: Functions to call once when a move has ended.
        self.waiting_for_move: list[Callable[[], None]] = []

    # -- leases ------------------------------------------------------------------------------------------

    def lease(
        self, now_ms: int, nbytes: int, duration_ms: int, identity: bytes, write_key: bytes, read_key: bytes
    ) -> Allocation:
        """Begin a lease.

        Raises
        ------
        CleaningError
            There may be room once memory has been cleaned.
        TooLargeError, FullError, UsageError
            The lease can never fit, does not fit now, or has an invalid argument.
        """
        if nbytes > self.largest:
            raise TooLargeError(
                f"cannot lease {nbytes} bytes: the largest possible lease is {self.largest} bytes. Lease "
                f"less, or start the server with a --size larger than {show_bytes(self.size)}"
            )
        if len(self.table) >= MAX_SERVER_LEASES:
            raise FullError(
                f"cannot lease {nbytes} bytes: this server has {len(self.table)} leases, which is its "
                "maximum. Wait until some end, or combine small data in one lease"
            )
        # Page-align a lease that consists of whole pages, because aligned copies are faster.  Aligning other
        # sizes would leave a gap after each lease.
        address = None if nbytes % OS_PAGE_BYTES else self.pool.allocate(nbytes, OS_PAGE_BYTES)
        if address is None:
            address = self.pool.allocate(nbytes)
        if address is None:
            if self._dirty:
                raise CleaningError
            raise self._full(nbytes)
        allocation = Allocation(identity, address, nbytes, low=nbytes)
        try:
            record = self.table.add(identity, write_key, read_key, nbytes, allocation, now_ms, duration_ms)
        except BaseException:
            self.pool.free(address)
            raise
        allocation.deadline_ms = record.deadline_ms
        self.leased_bytes += nbytes
        self.counts["opened"] += 1
        self._remember(identity + write_key, allocation, True)
        return allocation

    def find(self, token: bytes, now_ms: int, write: bool = False) -> Allocation:
        """Return the memory of the lease that matches the id and key in `token`.

        Raises
        ------
        UnknownLeaseError
            No lease has this id and key.
        LeaseExpiredError
            The lease has ended.
        NotPermittedError
            The key is the read key, and `write` is true.
        MovingError
            The lease is being moved into the cluster.
        """
        identity, key = token[:ID_BYTES], token[ID_BYTES:]
        try:
            record = self.table.find(identity, key, now_ms)
        except NotPermittedError, UnknownLeaseError:
            raise unknown_lease(identity) from None
        allocation: Allocation = record.place
        if allocation.moving:
            raise MovingError
        if write:
            self.table.find(identity, key, now_ms, write=True)
        self._remember(token, allocation, write or self.table.may_write(record, key))
        return allocation

    def has(self, identity: bytes) -> bool:
        """Whether the id belongs to a live or recently ended lease of this server."""
        return identity in self.table or self.table.has_ended(identity)

    def renew(self, token: bytes, now_ms: int, duration_ms: int) -> Allocation:
        """Renew a lease for `duration_ms` from now.  Raises the same errors as `find(…, write=True)`."""
        allocation = self.find(token, now_ms, write=True)
        record = self.table.renew(token[:ID_BYTES], token[ID_BYTES:], now_ms, duration_ms)
        allocation.deadline_ms = record.deadline_ms
        return allocation

    def release(self, token: bytes, now_ms: int) -> Allocation:
        """End a lease.  Raises the same errors as `find(…, write=True)`."""
        allocation = self.find(token, now_ms, write=True)
        self.table.end(token[:ID_BYTES], token[ID_BYTES:], now_ms)
        self.counts["released"] += 1
        self._end(allocation)
        return allocation

    def expire(self, now_ms: int) -> list[Allocation]:
        """End the leases whose deadline has passed, and return them."""
        ended: list[Allocation] = [record.place for record in self.table.due(now_ms)]
        for allocation in ended:
            self._end(allocation)
        self.counts["expired"] += len(ended)
        return ended

    # -- moving leases into the cluster ------------------------------------------------------------------

    def begin_move(self, token: bytes, now_ms: int) -> LeaseRecord:
        """Refuse all use of a lease while it moves into the cluster.  Raises the same errors as `find`."""
        allocation = self.find(token, now_ms)
        allocation.moving = True
        self._forget(allocation)
        self.hold(allocation)
        return self.table.find(allocation.id, token[ID_BYTES:], now_ms)

    def end_move(self, allocation: Allocation, moved: bool) -> None:
        """End a lease that the cluster has taken over, or permit its use again if the move failed."""
        allocation.moving = False
        if moved and allocation.alive:
            self.table.move(allocation.id)
            self.counts["moved"] += 1
            self._end(allocation)
        elif moved:  # it has expired here, but may have been renewed in the cluster
            self.table.forget(allocation.id)
        self.let_go(allocation)
        waiting, self.waiting_for_move = self.waiting_for_move, []
        for resume in waiting:
            resume()

    def _forget(self, allocation: Allocation) -> None:
        for token in allocation.tokens:
            self.readable.pop(token, None)
            self.writable.pop(token, None)
        allocation.tokens = []

    def _remember(self, token: bytes, allocation: Allocation, write: bool) -> None:
        if token not in self.readable or (write and token not in self.writable):
            allocation.tokens.append(token)
        self.readable[token] = allocation
        if write:
            self.writable[token] = allocation

    def _end(self, allocation: Allocation) -> None:
        self._forget(allocation)
        allocation.deadline_ms = 0
        self.leased_bytes -= allocation.nbytes
        self.ended_bytes += allocation.nbytes
        if allocation.transfers:
            self._lingering.add(allocation)
        else:
            self._dirty.append(allocation)
        self.on_end(allocation)

    def _full(self, nbytes: int) -> FullError:
        usage = self.pool.usage()
        return FullError(
            f"cannot lease {nbytes} bytes: {usage.used} of {self.size} bytes are in use, and the largest "
            f"free block has {usage.largest_free} bytes. Wait until leases end, or lease less"
        )

    # -- memory ------------------------------------------------------------------------------------------

    def hold(self, allocation: Allocation) -> None:
        """Prevent memory from being cleaned while it is being sent."""
        allocation.transfers += 1

    def let_go(self, allocation: Allocation) -> None:
        """Undo one `hold`."""
        allocation.transfers -= 1
        if not allocation.transfers and allocation in self._lingering:
            self._lingering.discard(allocation)
            self._dirty.append(allocation)

    @property
    def cleaning(self) -> bool:
        """Whether any memory is waiting to be zeroed."""
        return bool(self._dirty)

    def next_to_clean(self) -> Allocation | None:
        """Return an ended lease, which the caller must zero from `low` to `high` and pass to `cleaned`."""
        return self._dirty[0] if self._dirty else None

    def cleaned(self, allocation: Allocation) -> None:
        """Free memory that has been zeroed."""
        self._dirty.remove(allocation)
        self.ended_bytes -= allocation.nbytes
        self.pool.free(allocation.address)

    # -- queries -----------------------------------------------------------------------------------------

    def row(self, record: LeaseRecord, now_ms: int, writable: bool = False) -> LeaseEntry:
        """Return a lease as a row for LIST or INFO."""
        return LeaseEntry(
            record.id, record.nbytes, record.remaining_ms(now_ms), now_ms - record.created_ms, writable
        )

    def figures(self) -> dict[str, int]:
        """Return the memory usage in bytes and the lease counters."""
        pool = self.pool.usage()
        return {
            "size": self.size,
            "used": pool.used,
            "free": pool.free,
            "largest_free": pool.largest_free,
            "peak_used": pool.peak,
            "cleaning": self.ended_bytes,
            "leases": len(self.table),
            "leased_bytes": self.leased_bytes,
            **self.counts,
        }
