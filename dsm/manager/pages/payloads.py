"""Stores the payloads of page messages in their frames (``sequential/payloads.c``).

A long payload arrives in parts, and goes straight from the socket into the frames.  If these are unallocated,
the link writes it to their file, which saves a fault per page.

If some of the pages are invalidated in the meantime, the rest of the payload goes to scratch memory, and only
the pages that are still wanted are copied from there to their frames (ordering rule 1).
"""

import msgspec

from dsm._native import ffi, lib
from dsm.manager.peers.link import Link
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Message
from dsm.protocol.coherence.steps import to_native


class _Payload(msgspec.Struct, eq=False):
    """The payload that is arriving over one link."""

    message: Message
    #: True if the payload goes into the frames, not into `scratch`.
    in_frames: bool = False
    scratch: bytearray | None = None
    #: Number of bytes at the beginning that went directly into the frames, if the rest is in `scratch`.
    direct: int = 0


class Payloads:
    """The payloads that are arriving, at most one per link.

    Parameters
    ----------
    engine
        Decides which pages are still wanted.
    frames
        Frames of all regions by number.
    """

    def __init__(self, engine: Engine, frames: dict[int, Frames]) -> None:
        self._engine = engine
        self._frames = frames
        #: The incomplete payload on each link.
        self.arriving: dict[Link, _Payload] = {}

    def store(self, message: Message, payload: bytearray | memoryview, skipped: int = 0) -> None:
        """Write the pages that are still wanted into their frames, except for the first `skipped` bytes."""
        if frames := self._frames.get(message.region):
            for run in self._engine.wanted_runs(message):
                frames.view(*run)  # restores shed frames, and reserves space on disk
            protocol, region = self._engine.steps.native, self._engine.regions[message.region].native
            data = ffi.from_buffer("uint8_t[]", payload)
            fd = frames.file_of(message.page, message.count)
            lib.dsm_store_payload(protocol, region, fd, to_native(message), data, len(data), skipped)

    def begin(self, link: Link, message: Message, length: int) -> None:
        """Tell the link where the payload of `message` belongs."""
        frames = self._frames.get(message.region)
        payload = self.arriving[link] = _Payload(message)
        if frames is None:
            link.sink(None)
        elif self._engine.accepts(message):
            payload.in_frames = True
            target = frames.view(message.page, message.count)
            fd = frames.direct_fd if frames.is_unallocated(message.page + message.count - 1) else -1
            link.sink(target, fd, message.page * frames.page_size)
        elif self._engine.wanted_runs(message):
            payload.scratch = bytearray(length)
            link.sink(memoryview(payload.scratch))
        else:
            link.sink(None)

    def adopt(self, link: Link, message: Message) -> None:
        """Note a payload that is already going into the frames.  Call `divert` before the link reads more."""
        self.arriving[link] = _Payload(message, in_frames=True)

    def finish(self, link: Link) -> Message:
        """Copy the pages that are still wanted from scratch memory to their frames; return the message."""
        payload = self.arriving.pop(link)
        if payload.scratch is not None:
            self.store(payload.message, payload.scratch, payload.direct)
        return payload.message

    def divert(self) -> None:
        """Send the rest of each payload to scratch memory if some of its pages are no longer wanted."""
        for link, payload in self.arriving.items():
            if payload.in_frames and not self._engine.accepts(payload.message):
                payload.in_frames = False
                length = payload.message.count * self._frames[payload.message.region].page_size
                payload.direct = length - link.missing
                payload.scratch = bytearray(length)
                link.sink(memoryview(payload.scratch))

    def drop_region(self, number: int) -> None:
        """Discard the payloads for a region that is being destroyed."""
        for link, payload in self.arriving.items():
            if payload.message.region == number:
                link.sink(None)
                payload.in_frames = False

    def link_lost(self, link: Link) -> None:
        """Forget the payload that was arriving over a link."""
        self.arriving.pop(link, None)
