"""Divides a part of the node control block among the barriers that carry values (``values.h``)."""

from typing import Any, NamedTuple

from dsm._native import ffi, lib
from dsm.base.types import SyncObject

#: Room for the length, which also keeps different buffers in different cache lines.
_HEAD_BYTES = 64


class BufferPlace(NamedTuple):
    """Where a round buffer is, and how many bytes of values it can hold."""

    offset: int
    room: int


class RoundBuffers:
    """The round buffers in `shared`, a `struct dsm_local_barriers`."""

    def __init__(self, shared: Any) -> None:
        self._shared = shared
        #: By the number of the barrier.
        self.places: dict[int, BufferPlace] = {}

    def add(self, info: SyncObject) -> None:
        """Give an object that this node has opened a buffer, if it needs one and there is room."""
        if not info.round_bytes or info.object in self.places:
            return
        offset, needed = 0, _HEAD_BYTES + info.round_bytes
        for other in sorted(self.places.values()):
            if offset + needed <= other.offset:
                break
            offset = other.offset + _HEAD_BYTES + other.room
        if offset + needed <= lib.DSM_ROUND_BUFFERS_BYTES:
            self.places[info.object] = BufferPlace(offset, info.round_bytes)

    def remove(self, number: int) -> None:
        """Free the buffer of a barrier that no worker has open, and that has no local barrier."""
        self.places.pop(number, None)

    def native(self, number: int) -> Any:
        """Return a barrier's `struct dsm_round_buffer`."""
        return lib.dsm_round_buffer_at(self._shared, self.places[number].offset)

    def write(self, number: int, values: bytes) -> None:
        """Show the values of a round to this node's workers, unless all have closed the barrier."""
        if place := self.places.get(number):
            lib.dsm_round_buffer_write(self.native(number), place.room, values, len(values))


def values_in(round_buffer: Any, room: int) -> bytes:
    """Return the values of the last round that had any."""
    return bytes(ffi.buffer(round_buffer.bytes, min(room, round_buffer.length)))
