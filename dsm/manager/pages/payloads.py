"""Receives page messages that arrive in parts because they do not fit into one socket read.

The payload goes straight from the socket into the frames of its pages.  If these are unallocated, the link
writes it to their file, which saves a fault per page.

If some of the pages are invalidated in the meantime, the rest of the payload goes to scratch memory, and only
the pages that are still wanted are copied from there to their frames (ordering rule 5).  A diff always goes
to scratch memory first.
"""

from __future__ import annotations

from dsm.manager.peers.link import Link
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import DIFF_KINDS, Message


class _Payload:
    """The payload that is arriving over one link."""

    __slots__ = ("direct", "in_frames", "message", "scratch")

    def __init__(self, message: Message) -> None:
        self.message = message
        #: True if the payload goes into the frames, not into `scratch`.
        self.in_frames = False
        self.scratch: bytearray | None = None
        #: Number of bytes at the beginning that went directly into the frames, if the rest is in `scratch`.
        self.direct = 0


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
        #: The last diff's scratch memory, kept for reuse because allocating takes longer than applying a
        #: diff.
        self._spare = bytearray()

    def begin(self, link: Link, message: Message, length: int) -> None:
        """Tell the link where the payload of `message` belongs."""
        frames = self._frames.get(message.region)
        payload = self.arriving[link] = _Payload(message)
        if frames is None:
            link.sink(None)
        elif message.kind in DIFF_KINDS:
            payload.scratch = self._spare if len(self._spare) >= length else bytearray(length)
            self._spare = bytearray()
            link.sink(memoryview(payload.scratch)[:length])
        elif not frames.live and self._engine.accepts(message):
            payload.in_frames = True
            target = frames.view(message.page, message.count)
            last = message.page + message.count - 1  # a fast path may have stored the first pages
            fd = frames.direct_fd if frames.is_unallocated(last) else -1
            link.sink(target, fd, message.page * frames.page_size)
        elif self._engine.wanted_runs(message):
            payload.scratch = bytearray(length)
            link.sink(memoryview(payload.scratch))
        else:
            link.sink(None)

    def finish(self, link: Link, length: int) -> tuple[Message, memoryview | None]:
        """Complete a payload, and copy the pages that are still wanted from scratch memory to their frames.

        Returns
        -------
        message
            The message whose payload has arrived.
        diff
            The payload of a diff; None if the message carries pages or the region was destroyed.
        """
        payload = self.arriving.pop(link)
        message, scratch = payload.message, payload.scratch
        frames = self._frames.get(message.region)
        if frames is None or scratch is None:
            return message, None
        if message.kind in DIFF_KINDS:
            self._spare = scratch
            return message, memoryview(scratch)[:length]
        size = frames.page_size
        for page, count in self._engine.wanted_runs(message):
            low = max((page - message.page) * size, payload.direct)
            high = (page - message.page + count) * size
            if frames.live:
                frames.store(page, memoryview(scratch)[low:high])
            elif low < high:
                frames.view(message.page, message.count)[low:high] = memoryview(scratch)[low:high]
        return message, None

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
