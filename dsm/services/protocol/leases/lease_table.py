"""A table of leases, which records which keys give access to which memory, and until when.

The coordinator has such a table for mapped leases, and every lease server has its own.  The table does not
read a clock or create keys.  Instead, the caller passes in the time (in milliseconds, from any monotonic
clock), the ids and the keys.  `place` records where the memory is, in a form that the caller chooses.

A lease is alive while ``now_ms < deadline_ms``.  After that, every call reports it as expired, even before
`due` has removed it.  The table remembers ended leases for a while, so that a late caller gets "expired"
instead of "unknown".  It keeps only SHA-256 digests of the keys, and compares them in constant time.  Ids are
not secret.
"""

import hashlib
import heapq
import hmac
from collections import OrderedDict
from collections.abc import Hashable, Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from dsm.base.units import MAX_DURATION_MS, show_milliseconds
from dsm.errors import LeaseExpiredError, NotPermittedError, UnknownLeaseError, UsageError
from dsm.services.protocol.leases.lease_token import ID_BYTES, KEY_BYTES, show_id

DIGEST_BYTES = 32
#: The queue has at most twice as many deadlines as there are leases, plus this number.
_STALE = 64


class LeaseRecord(msgspec.Struct, frozen=True):
    """A lease in a `LeaseTable`.

    Attributes
    ----------
    id
        16 bytes.
    nbytes
        The requested size.
    place
        Location of the lease's memory.
    created_ms, deadline_ms
        When the lease began, and when it expires.
    write_digest, read_digest
        SHA-256 of the keys.
    """

    id: bytes
    nbytes: int
    place: Any
    created_ms: int
    deadline_ms: int
    write_digest: bytes
    read_digest: bytes

    def remaining_ms(self, now_ms: int) -> int:
        """Return the time until the lease expires, or 0 if it has expired."""
        return max(0, self.deadline_ms - now_ms)


def digest(key: bytes) -> bytes:
    """Return the digest of a key."""
    return hashlib.sha256(key).digest()


class LeaseTable:
    """The leases of one coordinator or lease server.

    Parameters
    ----------
    max_ended
        Maximum number of ended leases to remember.
    """

    def __init__(self, max_ended: int = 65536) -> None:
        self._max_ended = max_ended
        self._live: dict[bytes, LeaseRecord] = {}
        #: Heap of (deadline, id).  Entries of leases that have ended or were renewed are skipped.
        self._queue: list[tuple[int, bytes]] = []
        #: When and how each ended lease ended, oldest first.
        self._ended: OrderedDict[bytes, tuple[int, str]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._live)

    def __contains__(self, identity: Hashable) -> bool:
        """Whether the lease is in the table.  An expired lease stays there until `due` removes it."""
        return identity in self._live

    # -- beginning ---------------------------------------------------------------------------------------

    def add(
        self,
        identity: bytes,
        write_key: bytes,
        read_key: bytes,
        nbytes: int,
        place: Any,
        now_ms: int,
        duration_ms: int,
    ) -> LeaseRecord:
        """Create a lease.

        Parameters
        ----------
        identity, write_key, read_key
            16 random bytes each.
        nbytes
            The requested size, at least 1.
        place
            Location of the lease's memory.
        now_ms, duration_ms
            The lease begins at `now_ms` and expires after `duration_ms`, which is from 1 to
            `MAX_DURATION_MS`.

        Raises
        ------
        UsageError
            An argument is invalid, or the id is in use.  The table is unchanged.
        """
        for name, key in (("write_key", write_key), ("read_key", read_key)):
            if not isinstance(key, bytes) or len(key) != KEY_BYTES:
                raise UsageError(f"invalid lease {name}: it must be {KEY_BYTES} bytes")
        return self.adopt(identity, digest(write_key), digest(read_key), nbytes, place, now_ms, duration_ms)

    def adopt(
        self,
        identity: bytes,
        write_digest: bytes,
        read_digest: bytes,
        nbytes: int,
        place: Any,
        now_ms: int,
        duration_ms: int,
    ) -> LeaseRecord:
        """Create a lease from the digests of its keys, for a caller that does not know the keys.

        Raises
        ------
        UsageError
            Under the same conditions as `add`.
        """
        self.check_new(identity, write_digest, read_digest, nbytes, duration_ms)
        record = LeaseRecord(identity, nbytes, place, now_ms, now_ms + duration_ms, write_digest, read_digest)
        self._store(record)
        return record

    def inherit(self, records: Iterable[LeaseRecord], endings: Mapping[bytes, tuple[int, str]]) -> None:
        """Add the live and the ended leases of a table that used the same clock."""
        self._ended.update(endings)
        for record in records:
            self._store(record)

    def check_new(
        self, identity: bytes, write_digest: bytes, read_digest: bytes, nbytes: int, duration_ms: int
    ) -> None:
        """Raise `UsageError` unless `adopt` would accept these arguments."""
        if not isinstance(identity, bytes) or len(identity) != ID_BYTES:
            raise UsageError(f"invalid lease id: it must be {ID_BYTES} bytes")
        if any(
            not isinstance(each, bytes) or len(each) != DIGEST_BYTES for each in (write_digest, read_digest)
        ):
            raise UsageError(f"invalid digests of lease keys: they must be {DIGEST_BYTES} bytes")
        if nbytes < 1:
            raise UsageError(f"cannot lease {nbytes} bytes: the minimum is 1")
        _check_duration(duration_ms)
        if identity in self._live or identity in self._ended:
            raise UsageError(
                f"cannot create lease {show_id(identity)}: it already exists. Use a new random id"
            )

    # -- use ---------------------------------------------------------------------------------------------

    def find(self, identity: bytes, key: bytes, now_ms: int, write: bool = False) -> LeaseRecord:
        """Return a live lease, after checking that the key permits the access.

        Parameters
        ----------
        identity, key
            The id, and one of the two keys.
        now_ms
            The current time.
        write
            Require the write key.

        Raises
        ------
        UnknownLeaseError
            No lease has this id, and none had it recently.
        LeaseExpiredError
            The lease has expired, or was released.
        NotPermittedError
            The key does not belong to the lease, or it is the read key and `write` is set.
        """
        record = self._live.get(identity)
        if record is None:
            raise self._missing(identity, now_ms)
        if record.deadline_ms <= now_ms:
            raise _expired(identity, "expired", now_ms - record.deadline_ms)
        if not self.may_write(record, key):
            if not _matches(record.read_digest, key):
                raise NotPermittedError(
                    f"the key does not belong to lease {show_id(identity)}; use that lease's token"
                )
            if write:
                raise NotPermittedError(
                    f"the read key of lease {show_id(identity)} permits only reading; writing, renewing and "
                    "releasing need its write key (Lease.token, not Lease.read_token)"
                )
        return record

    @staticmethod
    def may_write(record: LeaseRecord, key: bytes) -> bool:
        """Whether `key` is the lease's write key."""
        return _matches(record.write_digest, key)

    def renew(
        self, identity: bytes, key: bytes, now_ms: int, duration_ms: int, begin_ms: int | None = None
    ) -> LeaseRecord:
        """Set a lease to expire `duration_ms` after `begin_ms` (default: now), even if this shortens it.

        Raises
        ------
        UnknownLeaseError, LeaseExpiredError, NotPermittedError
            Under the same conditions as `find(…, write=True)`.  An expired lease cannot be renewed.
        UsageError
            The duration is not between 1 and `MAX_DURATION_MS`.
        """
        _check_duration(duration_ms)
        deadline_ms = (now_ms if begin_ms is None else begin_ms) + duration_ms
        record = replace(self.find(identity, key, now_ms, write=True), deadline_ms=deadline_ms)
        self._store(record)
        return record

    # -- ending ------------------------------------------------------------------------------------------

    def end(self, identity: bytes, key: bytes, now_ms: int) -> LeaseRecord:
        """Release a lease.  The caller must then free its memory.

        Raises
        ------
        UnknownLeaseError, LeaseExpiredError, NotPermittedError
            Under the same conditions as `find(…, write=True)`.
        """
        record = self.find(identity, key, now_ms, write=True)
        return self._end(record, now_ms, "was released")

    def lose(self, identity: bytes, now_ms: int) -> LeaseRecord:
        """End a lease whose memory is lost; no key is needed.

        Raises
        ------
        UnknownLeaseError, LeaseExpiredError
            The lease is not in the table.
        """
        record = self._live.get(identity)
        if record is None:
            raise self._missing(identity, now_ms)
        return self._end(record, now_ms, "was destroyed")

    def due(self, now_ms: int) -> list[LeaseRecord]:
        """Remove and return expired leases, earliest first.  The caller must then free their memory."""
        found: list[LeaseRecord] = []
        while (deadline := self.next_deadline) is not None and deadline <= now_ms:
            _, identity = heapq.heappop(self._queue)
            found.append(self._end(self._live[identity], deadline, "expired"))
        return found

    def move(self, identity: bytes) -> LeaseRecord:
        """Remove a lease that another table has taken over, without recording it as ended.

        Raises
        ------
        UnknownLeaseError, LeaseExpiredError
            The lease is not in the table.
        """
        record = self._live.pop(identity, None)
        if record is None:
            raise self._missing(identity, None)
        return record

    # -- queries -----------------------------------------------------------------------------------------

    @property
    def next_deadline(self) -> int | None:
        """When the next lease expires, or None."""
        queue, live = self._queue, self._live
        while queue:
            deadline, identity = queue[0]
            record = live.get(identity)
            if record is not None and record.deadline_ms == deadline:
                return deadline
            heapq.heappop(queue)
        return None

    def live(self) -> list[LeaseRecord]:
        """Return the leases in the table, in any order."""
        return list(self._live.values())

    def forget(self, identity: bytes) -> None:
        """Forget an ended lease, because another table has taken it over."""
        self._ended.pop(identity, None)

    def ending(self, identity: bytes) -> tuple[int, str] | None:
        """Return when and how a lease ended, if that is recorded."""
        return self._ended.get(identity)

    def has_ended(self, identity: bytes) -> bool:
        """Whether the lease is recorded as ended.  Expired leases are recorded when `due` removes them."""
        return identity in self._ended

    # -- helpers -----------------------------------------------------------------------------------------

    def _missing(self, identity: bytes, now_ms: int | None) -> LeaseExpiredError | UnknownLeaseError:
        ended = self._ended.get(identity)
        if ended is None:
            return UnknownLeaseError(
                f"no lease has the id {show_id(identity)}, and none had it recently; check it, or take a new "
                "lease"
            )
        when, what = ended
        return _expired(identity, what, None if now_ms is None else now_ms - when)

    def _end(self, record: LeaseRecord, when_ms: int, what: str) -> LeaseRecord:
        del self._live[record.id]
        self._ended[record.id] = when_ms, what
        while len(self._ended) > self._max_ended:
            self._ended.popitem(last=False)
        return record

    def _store(self, record: LeaseRecord) -> None:
        self._live[record.id] = record
        heapq.heappush(self._queue, (record.deadline_ms, record.id))
        if len(self._queue) > 2 * len(self._live) + _STALE:
            self._queue = [(each.deadline_ms, each.id) for each in self._live.values()]
            heapq.heapify(self._queue)


def _matches(expected: bytes, key: bytes) -> bool:
    return isinstance(key, bytes) and hmac.compare_digest(expected, digest(key))


def _check_duration(duration_ms: int) -> None:
    if not 1 <= duration_ms <= MAX_DURATION_MS:
        raise UsageError(
            f"cannot lease for {duration_ms} ms: the duration must be from 1 to {MAX_DURATION_MS} ms"
        )


def _expired(identity: bytes, what: str, ago_ms: int | None) -> LeaseExpiredError:
    ago = "" if ago_ms is None else f" {show_milliseconds(max(0, ago_ms))} ago"
    return LeaseExpiredError(
        f"lease {show_id(identity)} {what}{ago}, and its memory is gone; take a new lease, and renew it in "
        "time"
    )
