"""Guards around the blocks of a heap in debug mode.

This module defines the layout of a guarded block and its byte patterns.  It does not access the memory of a
block.  Instead, it returns the bytes to store, and finds damage in bytes that the caller has read.

=======  ====================================================================================================
front    `front_bytes`: filler; the last 32 bytes are a mark, the size, the alignment, and their checksum
payload  the requested bytes, on a multiple of `align`; filled with `NEW` at first, and with `FREED` later
back     16 bytes directly after the payload, so that writing one byte too many damages them
=======  ====================================================================================================

The mark distinguishes live from freed blocks.
"""

import struct
from enum import StrEnum
from typing import Final

import msgspec

from dsm.errors import UsageError

#: Bytes read from memory.
type Loaded = bytes | bytearray | memoryview

#: Fill bytes for new blocks (unless zeroed memory was requested) and for freed blocks.
NEW: Final = 0xCD
FREED: Final = 0xDD
_FILLER: Final = 0xFA
BACK_BYTES: Final = 16
_BACK: Final = bytes.fromhex("fbfbfbfbfbfbfbfb") + b"dsm.back"
_HEAD: Final = struct.Struct("<8sQQQ")
_LIVE_MARK: Final = b"dsm.live"
_FREED_MARK: Final = b"dsm.free"
#: Number of bytes to compare with a pattern in one step.
_CHUNK: Final = 1 << 20


class Harm(StrEnum):
    """Kinds of errors: writes before a block, past its end, or after it was freed."""

    UNDERRUN = "underrun"
    OVERRUN = "overrun"
    USE_AFTER_FREE = "use after free"


class Damage(msgspec.Struct, frozen=True):
    """One damaged part of a block.

    Attributes
    ----------
    harm : Harm
        The kind of error.
    offset : int
        Position of the first byte that differs, relative to the start of the payload; negative before it.
    count : int
        Number of bytes that differ.
    found : bytes
        Up to 16 bytes of the same part, starting with the first one that differs.
    """

    harm: Harm
    offset: int
    count: int
    found: bytes

    def __str__(self) -> str:
        many = "1 byte differs" if self.count == 1 else f"{self.count} bytes differ, the first"
        return (
            f"{self.harm}: {many} at offset {self.offset} of the block, where {self.found.hex(' ')} was found"
        )


def front_bytes(align: int) -> int:
    """Return the number of bytes before the payload of a block that is aligned to `align`."""
    return max(_HEAD.size, align)


def guarded_bytes(nbytes: int, align: int) -> int:
    """Return the total size of a guarded block, which must be allocated at a multiple of `align`."""
    return front_bytes(align) + nbytes + BACK_BYTES


def front(nbytes: int, align: int, *, freed: bool = False) -> bytes:
    """Return the guard to store before the payload."""
    mark = _FREED_MARK if freed else _LIVE_MARK
    head = _HEAD.pack(mark, nbytes, align, _sum(mark, nbytes, align))
    return bytes([_FILLER]) * (front_bytes(align) - len(head)) + head


def back() -> bytes:
    """Return the guard to store after the payload."""
    return _BACK


def damage(block: Loaded, nbytes: int, align: int, *, freed: bool = False) -> list[Damage]:
    """Return the damaged parts of a guarded block, from the front to the back.

    Parameters
    ----------
    block : bytes-like
        All bytes of the block, with its guards.
    nbytes, align : int
        The requested size and alignment.
    freed : bool, default False
        Whether the block was freed, so that its payload must still contain `FREED`.

    Raises
    ------
    UsageError
        The length of `block` is not `guarded_bytes`.
    """
    view = memoryview(block).cast("B")
    if len(view) != guarded_bytes(nbytes, align):
        raise UsageError(
            f"cannot check a guarded block of {nbytes} bytes (align={align}): "
            f"it must be {guarded_bytes(nbytes, align)} bytes long with its guards, not {len(view)}"
        )
    start = front_bytes(align)
    parts = [_compare(Harm.UNDERRUN, view[:start], front(nbytes, align, freed=freed), -start)]
    if freed:
        parts.append(freed_damage(view[start : start + nbytes]))
    parts.append(_compare(Harm.OVERRUN, view[start + nbytes : start + nbytes + BACK_BYTES], _BACK, nbytes))
    return [part for part in parts if part is not None]


def freed_damage(payload: Loaded, offset: int = 0) -> Damage | None:
    """Return the damage in a freed payload, or in the part of it that starts at `offset`."""
    view = memoryview(payload).cast("B")
    first, count, found = -1, 0, b""
    for start in range(0, len(view), _CHUNK):
        chunk = bytes(view[start : start + _CHUNK])
        same = chunk.count(FREED)
        if same != len(chunk):
            if first < 0:
                first = start + len(chunk) - len(chunk.lstrip(bytes([FREED])))
                found = bytes(view[first : first + 16])
            count += len(chunk) - same
    return None if first < 0 else Damage(Harm.USE_AFTER_FREE, offset + first, count, found)


def _compare(harm: Harm, loaded: memoryview, stored: bytes, offset: int) -> Damage | None:
    if loaded == stored:
        return None
    wrong = [index for index in range(len(stored)) if loaded[index : index + 1] != stored[index : index + 1]]
    return Damage(harm, offset + wrong[0], len(wrong), bytes(loaded[wrong[0] : wrong[0] + 16]))


def _sum(mark: bytes, nbytes: int, align: int) -> int:
    return (int.from_bytes(mark, "little") ^ nbytes * 0x9E3779B97F4A7C15 ^ align * 0xC2B2AE3D27D4EB4F) & (
        (1 << 64) - 1
    )
