"""The fixed-size header of every message between nodes.

All integers are little-endian::

    offset  0  magic   u16    4  kind   u8     8  epoch   u32   20  count    u32   32  page   u64
            2  version u8     5  flags  u8    12  length  u32   24  request  u32   40  value  u64
            3  family  u8     6  node   u16   16  region  u32   28  round    u32

`length` is the number of payload bytes that follow, and `node` is the requester.  In the sync family,
`region` is the object.  Only C writes and reads `round` (``dsm/_native/manager/updates/rounds.c``).
"""

import struct
from collections.abc import Buffer
from enum import IntEnum
from typing import NamedTuple

from dsm._native import ffi, lib
from dsm.base.limits import (
    MAX_CHANGE_BYTES,
    MAX_DATA_BYTES,
    MAX_NODES,
    MAX_REPORT_BYTES,
    MAX_ROUND_BYTES,
)
from dsm.errors import WireError
from dsm.protocol.coherence.messages import Kind, Message
from dsm.protocol.wire import updates
from dsm.protocol.wire.calls import Op, SyncKind
from dsm.protocol.wire.companies import ChainKind
from dsm.protocol.wire.handshake import VERSION
from dsm.protocol.wire.membership import PAYLOAD_LIMITS
from dsm.protocol.wire.memory.offers import MAX_OFFERED_PAGES, OFFERED_RUN, RoomKind
from dsm.protocol.wire.page_backups import REPORT_KIND

#: ``b"DS"`` read as a little-endian integer.
MAGIC = 0x5344

_HEADER = struct.Struct("<HBBBBHIIIII4xQQ")
HEADER_BYTES = _HEADER.size
assert HEADER_BYTES == 48


class ForwardKind(IntEnum):
    """Kinds of messages in the family STORE."""

    TO_STORE = 1
    TO_PROXY = 2


class Fields(NamedTuple):
    """A header, without its `round`.  Each family gives the last five fields its own meanings."""

    magic: int
    version: int
    family: int
    kind: int
    flags: int
    node: int
    epoch: int
    length: int
    region: int
    count: int  # type: ignore[assignment]
    request: int
    page: int
    value: int


class Family(IntEnum):
    """Families of messages."""

    COHERENCE = 1
    SYNC = 2
    METADATA = 3
    CHAIN = 4
    BACKUP_BATCHES = 5
    STORE = 6
    ROOM = 8
    UPDATES = 9


#: Calls that a worker's own node answers, and that are never sent to other nodes.
LOCAL_OPS = (Op.PREFETCH, Op.PIN, Op.UNPIN, Op.REHOME)
#: Largest payload by ``family << 8 | kind``.  A header with any other family and kind is malformed.
LENGTH_LIMITS: dict[int, int] = {
    **{Family.COHERENCE << 8 | kind: 0 for kind in Kind},
    Family.COHERENCE << 8 | Kind.DATA: MAX_DATA_BYTES,
    **{Family.SYNC << 8 | kind: MAX_REPORT_BYTES for kind in (*SyncKind, *Op) if kind not in LOCAL_OPS},
    **{
        Family.SYNC << 8 | kind: MAX_REPORT_BYTES + MAX_ROUND_BYTES
        for kind in (Op.BARRIER_WAIT, SyncKind.REPLY)
    },
    **{Family.METADATA << 8 | kind: limit for kind, limit in PAYLOAD_LIMITS.items()},
    **{Family.STORE << 8 | kind: MAX_CHANGE_BYTES for kind in ForwardKind},
    **{Family.CHAIN << 8 | kind: 0 if kind == ChainKind.SAFE else MAX_CHANGE_BYTES for kind in ChainKind},
    **{Family.ROOM << 8 | kind: 0 for kind in RoomKind},
    Family.ROOM << 8 | RoomKind.OFFER: MAX_OFFERED_PAGES * OFFERED_RUN.size,
    **{Family.UPDATES << 8 | kind: limit for kind, limit in updates.LENGTH_LIMITS.items()},
    Family.BACKUP_BATCHES << 8 | REPORT_KIND: MAX_REPORT_BYTES,
}
#: The `struct dsm_header_limits`, with which C checks every header.
HEADER_LIMITS = ffi.new("struct dsm_header_limits *", (VERSION, MAX_NODES))
for _key, _limit in LENGTH_LIMITS.items():
    HEADER_LIMITS.too_long[_key >> 8][_key & 0xFF] = _limit + 1

_pack = _HEADER.pack
_COHERENCE = int(Family.COHERENCE)
_SAME_VERSION = "Install the same version of dsm on every host"
_FLAWS = {
    lib.DSM_BAD_MAGIC: "received bytes that are not a dsm message: they start with {magic:#06x}, not "
    f"{MAGIC:#06x}. Check that the address belongs to a dsm node",
    lib.DSM_BAD_VERSION: "the other node speaks version {version} of the dsm protocol, but this node speaks "
    f"version {VERSION}. {_SAME_VERSION}",
    lib.DSM_BAD_KIND: "received an unknown message: family {family}, kind {kind}. " + _SAME_VERSION,
    lib.DSM_BAD_LENGTH: "received a message of family {family}, kind {kind} with {length} payload bytes, but "
    "at most {limit} are allowed. " + _SAME_VERSION,
    lib.DSM_BAD_NODE: f"received a message about node {{node}}, but node numbers are below {MAX_NODES}",
}


def pack(
    family: int,
    kind: int,
    flags: int,
    node: int,
    epoch: int,
    length: int,
    region: int,
    count: int,
    request: int,
    page: int,
    value: int,
) -> bytes:
    """Return the header of a message.  Raises `struct.error` if a number does not fit into its field."""
    return _pack(
        MAGIC, VERSION, family, kind, flags, node, epoch, length, region, count, request, page, value
    )


def unpack(buffer: Buffer, offset: int = 0) -> Fields:
    """Return a header, which is not yet checked.  At least `HEADER_BYTES` must follow `offset`."""
    return Fields._make(_HEADER.unpack_from(buffer, offset))


def check(fields: Fields) -> None:
    """Check that a header is valid in this version of the protocol.

    Raises
    ------
    WireError
        The header has the wrong magic, another version, an unknown family or kind, a payload length that is
        too large for its kind, or an invalid node number.
    """
    if flaw := lib.dsm_check_header(HEADER_LIMITS, _pack(*fields)):
        limit = LENGTH_LIMITS.get(fields.family << 8 | fields.kind)
        raise WireError(_FLAWS[flaw].format(limit=limit, **fields._asdict()))


def pack_coherence(message: Message, epoch: int, length: int = 0) -> bytes:
    """Return the header of a coherence message with `length` bytes of payload."""
    return _pack(
        MAGIC,
        VERSION,
        _COHERENCE,
        message.kind,
        message.flags,
        message.node,
        epoch,
        length,
        message.region,
        message.count,
        message.request,
        message.page,
        message.value,
    )


def unpack_coherence(fields: Fields) -> Message:
    """Return the coherence message in a header that passed `check`."""
    return Message(
        fields.kind,
        fields.region,
        fields.page,
        fields.count,
        fields.request,
        fields.node,
        fields.flags,
        fields.value,
    )
