"""The target for the family UPDATES: any messages reach the real C code of a simulated node.

A compact form of the header lets random bytes name existing regions, pages and nodes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from dsm._native import ffi, lib
from dsm.errors import WireError
from dsm.protocol.wire import header as headers
from dsm.protocol.wire.header import Family
from dsm.protocol.wire.updates import UpdateKind
from simulator.updates.node import Memory, Node
from simulator.updates.program import Program, Step

#: Sender, kind, flags, node, region, count, request, page, time, and the length of the payload that follows.
_MESSAGE = struct.Struct("<9BH")
_PAGES, _PAGE_BYTES = 8, 4096
#: The first and the last one are invalid.
_KINDS = len(UpdateKind) + 2
_STEPS = [
    step
    for page in range(_PAGES)
    for step in (
        Step("read_ahead", 1, page, 1, page % 2),
        Step("store", 2, page * _PAGE_BYTES, 1, 1),
        Step("release"),
        Step("evict", 2, page // 2),
    )
]
#: Pages 0 and 1 have their directory on node 0, which gets the messages.  Some others have it on node 1.
_PROGRAM = Program(
    {0: [_STEPS[::4], _STEPS], 1: [], 2: []},
    regions=2,
    pages=_PAGES,
    chunk_pages=2,
    members=(0, 1),
    has_races=True,
)


def _widen(byte: int, bits: int) -> int:
    """Map the highest bytes to the highest values of a field, and to those around its middle."""
    if byte < 240:
        return byte
    return (1 << bits) - 256 + byte if byte >= 248 else (1 << bits - 1) + byte - 244


def _messages(data: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    while len(data) >= _MESSAGE.size:
        sender, kind, flags, node, region, count, request, page, time, length = _MESSAGE.unpack_from(data)
        payload, data = data[_MESSAGE.size :][:length], data[_MESSAGE.size + length :]
        header = headers.pack(
            Family.UPDATES, kind % _KINDS, flags, _widen(node, 16), 0, len(payload), region % 4,
            _widen(count, 32), _widen(request, 32), _widen(page, 64), _widen(time, 64),
        )  # fmt: skip
        yield 1 + sender % 2, header, payload


def _state(node: Node) -> list[bytes]:
    tables = [region.table for region in node.engine.regions.values()]
    arrays = [it for table in tables for it in (table.states, table.owners, table.flags)]
    return [bytes(it) for it in arrays] + [bytes(it.frames) + it.wanted for it in node.memory.values()]


def count_rejected(data: bytes) -> int:
    """Deliver messages between the steps of the node's threads, and return how many were invalid."""
    node, rejected = Node(0, _PROGRAM, is_eager=True), 0
    try:
        for sender, header, payload in _messages(data):
            for what in node.inputs():
                node.apply(what)
            before = _state(node)
            try:
                node.apply(("receive", sender, (0, 0), "on_update", header, payload))
            except WireError as error:
                assert str(error) and _state(node) == before and not node.apply(("advance",))
                rejected += 1
    finally:
        node.close()
    return rejected


def updates(data: bytes) -> None:
    """An invalid message has no effect, and no valid one crashes the node or keeps it busy forever."""
    count_rejected(data)


def message(kind, page=0, payload=b"", *, sender=1, flags=0, node=0, region=1, count=1, time=1) -> bytes:
    """Return one message in the form that `updates` takes."""
    return _MESSAGE.pack(sender - 1, kind, flags, node, region, count, 1, page, time, len(payload)) + payload


def change(block: int, changed: bytes, region: int = 1, width: int = 0) -> bytes:
    """Return an entry of an UPDATE that stores these bytes at the start of a block."""
    aligned = Memory(_PROGRAM, 0)
    frame, twin, entry = (ffi.from_buffer("uint8_t[]", aligned.page(page)) for page in range(3))
    ffi.memmove(frame, changed, len(changed))
    widths = ffi.new("uint8_t *"), ffi.new("uint8_t *"), ffi.NULL
    size = lib.dsm_diff_block((frame, twin), (frame, twin), widths, block, entry)
    return struct.pack("<IHxx", region, width) + bytes(ffi.buffer(entry, size))


def valid_messages() -> list[bytes]:
    """Return messages of every kind."""
    remote = 2  # a page whose directory is node 1
    return [
        message(UpdateKind.JOIN, flags=1, node=1),
        message(UpdateKind.MARKER, node=1, sender=2),
        message(UpdateKind.JOINED),
        message(UpdateKind.UPGRADE, node=1),
        message(UpdateKind.UPDATE, payload=change(0, b"a") + change(remote, b"b\0" * 40), flags=1),
        message(UpdateKind.UPDATE, payload=change(0, b"b\0" * 40, width=8), flags=1),
        message(UpdateKind.MEMBERS, remote, struct.pack("<3Q", 1, 0b111, 0b011), flags=33, node=2),
        message(UpdateKind.CHANGES, remote, struct.pack("<3Q", 5000, remote, 1) + bytes(504)),
        message(UpdateKind.DATA, remote, b"contents", flags=1),
        message(UpdateKind.ACK),
        message(UpdateKind.LEAVE, node=1),
        message(UpdateKind.DECLINE, remote + 1),
        message(UpdateKind.LOST, remote, node=2),
        message(UpdateKind.PING),
        message(UpdateKind.PONG),
        message(UpdateKind.RESET, remote, node=2),
        message(UpdateKind.RETRY, remote, node=2),
        message(UpdateKind.RECOVER),
        message(UpdateKind.RECOVERED),
        message(UpdateKind.DISPLACE, node=1),
        message(UpdateKind.YIELDED, node=1, sender=2),
        message(UpdateKind.YIELD, remote, node=2),
        message(UpdateKind.DISPLACED, remote),
    ]
