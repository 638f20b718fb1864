"""Requests to the store about data objects.  `framing` describes the frames that carry them.

A *token* is a random number that a client chooses for each of its references.  The token of an object's first
reference also becomes the object's number.

A *proof* is the `worker_proof` of the session, or empty for a remote client.
"""

import hmac
import struct
from typing import Annotated, Any, Final, Literal

import msgspec

from dsm.base.limits import MAX_NAME_BYTES, MAX_OBJECT_SCHEMA_BYTES, MAX_REGION_BYTES, OBJECT_PIECE_BYTES
from dsm.services.protocol.wire.store.framing import Natural, Seconds, StoreRequest

Name = Annotated[str, msgspec.Meta(max_length=MAX_NAME_BYTES)]
Size = Annotated[int, msgspec.Meta(ge=0, le=MAX_REGION_BYTES)]
Action = Literal["get", "put", "fetch_add", "compare_exchange"]

#: Notice that asks for a `JobDone`.  Arguments: serial number, name of the job, its arguments.
JOB: Final = "job"
#: Notice that answers a `WantObject`.  Arguments: token, `ObjectRecord`.
PUBLISHED: Final = "published"
#: Notice that a wrapped object of this session has lost its last reference.  Argument: its number.
FREED: Final = "freed"

#: The data of a new object starts at a multiple of this.
ALIGNMENT: Final = 64
#: Follows a `StreamHandshake`: region, offset, length.  The answer is a prefix of these bytes.
STREAM_REQUEST: Final = struct.Struct("<QQQ")


def worker_proof(key: bytes, session: int) -> bytes:
    """Return the proof that a session belongs to a worker.  Remote clients do not have `key`."""
    return hmac.digest(key, b"dsm worker %d" % session, "sha256")


class ObjectBlock(msgspec.Struct, frozen=True, array_like=True):
    """The heap block that contains an object.  The object ends where the block ends."""

    heap: Natural
    node: Natural
    region: Natural
    address: Natural
    nbytes: Size
    direct: bool


class ObjectRecord(msgspec.Struct, frozen=True, array_like=True):
    """The immutable properties of an object."""

    number: Natural
    tag: Name
    #: Describes the fields (`dsm.services.store.objects.fields`); the store does not read it.
    schema: Annotated[bytes, msgspec.Meta(max_length=MAX_OBJECT_SCHEMA_BYTES)]
    #: Bytes of header and capacity, and the offset at which the data started when the object was created.
    size: Size
    border: Size
    #: None for an object that a remote client has wrapped.
    node: Natural | None = None
    #: None for a wrapped object.
    pool: Name | None = None
    block: ObjectBlock | None = None

    @property
    def padded_size(self) -> int:
        """The object's size, including the padding that aligns its data."""
        return -self.border % ALIGNMENT + self.size


class OpenPool(StoreRequest):
    """Open or create a pool.  Answer: the number of its heap, which identifies the pool."""

    name: Name
    options: dict[Literal["kind", "manager", "min_system_alloc", "max_bytes", "page_size"], str | int]
    #: The options that an existing pool must match.
    given: list[Name]


class DescribePool(StoreRequest):
    """Answer: `dsm.protocol.wire.monitoring.status.ObjectPoolInfo`."""

    heap: Natural


class CheckPool(StoreRequest):
    """Ask a lease server to check the pool's heap."""

    heap: Natural
    timeout: Seconds


class ClosePool(StoreRequest):
    """Stop allocating from a pool, and destroy it once it is empty.  Answer: its object count."""

    heap: Natural


class CreateObject(StoreRequest):
    """Register an object with one reference.  Answer: the complete `ObjectRecord`.

    A worker sends a block and its `proof`.  If the record has no block, a lease server allocates one.
    """

    record: ObjectRecord
    #: None for a wrapped object.
    heap: Natural | None
    proof: bytes
    timeout: Seconds


class HoldObject(StoreRequest):
    """Take a reference.  Answer: `ObjectRecord`."""

    token: Natural
    number: Natural


class ReleaseObjects(StoreRequest):
    """Release references, or cancel pending requests for them.  Unknown tokens are ignored."""

    tokens: list[Natural]


class CountReferences(StoreRequest):
    """Answer: the number of references and names that an object has."""

    number: Natural


class PublishObject(StoreRequest):
    """Give an object a name, which counts as a reference."""

    name: Name
    number: Natural
    replace: bool
    #: False makes the object and its names read-only for remote clients other than its creator.
    remote_writes: bool = True
    proof: bytes = b""


class NeedObject(StoreRequest):
    """Wait until an object is published under `name`, and take a reference to it.  Answer: `ObjectRecord`."""

    token: Natural
    name: Name
    timeout: Seconds | None


class WantObject(StoreRequest):
    """Like `NeedObject`, but answered immediately.  The record follows in a `PUBLISHED` notice."""

    token: Natural
    name: Name


class DropName(StoreRequest):
    """Remove a name.  Answer: whether it existed."""

    name: Name
    proof: bytes = b""


class ListNames(StoreRequest):
    """Answer: the first `OBJECT_BATCH` names after `after` that start with `prefix`, sorted."""

    prefix: Name
    after: Name


class RegisterTag(StoreRequest):
    """Add a type tag to the registry, or remove it."""

    tag: Name
    registered: bool


class ListTags(StoreRequest):
    """Answer: a list of `dsm.protocol.wire.monitoring.status.ObjectTypeInfo`."""


class AccessObject(StoreRequest):
    """Read or write part of an object through a process that has its memory.

    Answer: the bytes read.
    """

    number: Natural
    action: Action
    offset: Size
    length: Annotated[int, msgspec.Meta(ge=0, le=OBJECT_PIECE_BYTES)]
    #: The bytes to put, or the operands of an atomic operation as little-endian 64-bit integers.
    data: bytes
    timeout: Seconds
    proof: bytes = b""


class OfferAgent(StoreRequest):
    """Offer to run jobs for remote clients in this worker's session."""

    proof: bytes


class JobDone(StoreRequest):
    """The result of a `JOB` notice: status 0 and a value, or a `Status` and an error text."""

    serial: Natural
    status: Natural
    value: Any
