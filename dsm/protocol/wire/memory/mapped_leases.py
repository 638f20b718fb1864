"""Messages about mapped leases, which workers send to their manager and which the manager forwards to the
coordinator.

This module defines their types, which `dsm.protocol.wire.control` and `dsm.protocol.wire.membership` include
in their unions.  When a lease is created, the coordinator receives only the digests of its keys.  Later
requests carry a key, which the coordinator passes on only to lease servers, in `MapLease`.  Times are sent as
durations, because clocks on different hosts are never compared.
"""

import msgspec

from dsm.base.types import RegionInfo


class CreateLease(msgspec.Struct, frozen=True, tag=True):
    """Take a lease.  Answer: `LeaseOpened`, with the descriptors of its region.

    The sender generates the id and the keys.  A lease server that turns one of its leases into a mapped one
    uses the existing id and digests, and sets ``ready=False``.  Other workers then cannot open the lease
    until the server has filled it and sent `RegionReady`.
    """

    id: bytes
    nbytes: int
    duration_ms: int
    write_digest: bytes
    read_digest: bytes
    heap: str | None = None
    ready: bool = True


class OpenLease(msgspec.Struct, frozen=True, tag=True):
    """Open a lease; if necessary, a lease server maps it first.  Answer: the same as for `CreateLease`."""

    id: bytes
    key: bytes
    #: Also ask the lease servers in the sender's own process.
    own: bool = False


class LeaseOpened(msgspec.Struct, frozen=True, tag=True):
    """The region of a lease.  No descriptors are sent if the worker has already mapped it."""

    region: RegionInfo
    remaining_ns: int
    #: Whether the key in the request was the write key.
    writable: bool


class RenewLease(msgspec.Struct, frozen=True, tag=True):
    """Renew a lease so that it expires `duration_ms` from now.  Answer: `LeaseTime`."""

    id: bytes
    key: bytes
    duration_ms: int


class GetLeaseTime(msgspec.Struct, frozen=True, tag=True):
    """Ask how much time a lease has left.  Answer: `LeaseTime`."""

    id: bytes
    key: bytes


class LeaseTime(msgspec.Struct, frozen=True, tag=True):
    """The time until a lease expires."""

    remaining_ns: int


class ReleaseLease(msgspec.Struct, frozen=True, tag=True):
    """End a lease.  Answer: `Done`, once no running worker can access its memory."""

    id: bytes
    key: bytes


class ListLeases(msgspec.Struct, frozen=True, tag=True):
    """List the mapped leases in regions with numbers above `after`.  Answer: `LeaseList`."""

    after: int = 0


class LeaseRow(msgspec.Struct, frozen=True):
    """A mapped lease, without its keys."""

    id: bytes
    nbytes: int
    remaining_ns: int
    age_ns: int
    #: The node on which the lease was taken, which keeps the directory of its pages.
    node: int
    region: int
    heap: str | None = None


class LeaseList(msgspec.Struct, frozen=True, tag=True):
    """Mapped leases, in the order of their region numbers."""

    rows: list[LeaseRow]
    #: Whether there are more leases, which did not fit into this message.
    more: bool = False


class AwaitEnds(msgspec.Struct, frozen=True, tag=True):
    """Wait until at least one of this worker's mapped leases ends.  Answer: `LeasesEnded`."""


class LeasesEnded(msgspec.Struct, frozen=True, tag=True):
    """Numbers of regions whose leases have ended."""

    regions: list[int]


class ServeLeases(msgspec.Struct, frozen=True, tag=True):
    """Register the sender as a lease server until its process exits.  Answer: `Done`."""


class AwaitMapLease(msgspec.Struct, frozen=True, tag=True):
    """Wait until a worker opens a lease that might belong to this lease server.  Answer: `MapLease`."""


class MapLease(msgspec.Struct, frozen=True, tag=True):
    """A worker is opening this lease.  The server that has the lease maps it with `CreateLease`.

    Every server that was asked then sends `MapLeaseDone`.
    """

    number: int
    id: bytes
    key: bytes


class MapLeaseDone(msgspec.Struct, frozen=True, tag=True):
    """The result of a `MapLease`.  Answer: `Done`."""

    number: int
    #: A `dsm.errors.Status`.  OK: the lease is mapped.  UNKNOWN_LEASE: this server does not have it.  Any
    #: other status: the server has the lease but cannot map it, and `message` explains why.
    status: int
    message: str = ""


#: Requests that a manager forwards to the coordinator.
CoordinatorRequest = (
    CreateLease | OpenLease | RenewLease | GetLeaseTime | ReleaseLease | ListLeases | ServeLeases
    | AwaitMapLease | MapLeaseDone
)  # fmt: skip
#: Replies from the coordinator that only leases use.
CoordinatorReply = LeaseOpened | LeaseTime | LeaseList | MapLease
#: Requests from a worker to its manager, and the replies.
Request = CoordinatorRequest | AwaitEnds
Reply = CoordinatorReply | LeasesEnded
