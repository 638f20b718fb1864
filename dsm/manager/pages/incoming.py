"""Checks the messages about pages that arrive from other nodes, and reports them to the coherence engine.

The pages in a message go into their frames first, so that the engine can grant access to them.
"""

import time

from dsm.errors import WireError
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.payloads import padded
from dsm.manager.peers import validation
from dsm.manager.peers.link import Link
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import TURN_KINDS, Kind, Message
from dsm.protocol.wire.header import Fields, pack, unpack_coherence

# Plain integers: comparing members of an IntEnum costs up to a microsecond.
_FETCH, _INVALIDATE = int(Kind.FETCH), int(Kind.INVALIDATE)
_DATA = int(Kind.DATA)


class IncomingPages:
    """Handles the messages that no fast path has taken."""

    def __init__(self, driver: PageDriver) -> None:
        self._driver = driver
        self._unreported = driver.backup_batches.recovery.awaited
        self.python_events = self.pages_in = self.bytes_in = 0

    def message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a coherence message that has arrived completely."""
        self.python_events += 1
        if self._unreported and self._driver.backup_batches.is_stale(link.node, fields.region):
            return
        message = self._checked(link, fields)
        kind = message.kind
        if kind == _DATA:
            self._install(message, payload)
            return
        if kind in (_FETCH, _INVALIDATE):
            self._driver.poll_applied()
        self._driver.engine.message(message, time.monotonic_ns())
        self._driver.perform()

    def update_message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a message of the update protocol that the wait has left to Python."""
        self.python_events += 1
        self._driver.updates.receive(link.node, pack(*fields[2:]), payload)

    def _install(self, message: Message, payload: memoryview) -> None:
        """Write pages into their frames and let the engine grant access."""
        if message.count == 1 and message.region in self._driver.frames:
            payload = padded(payload, self._driver.frames[message.region].page_size)
        frames = self._frames_of(message, len(payload))
        if frames is None:
            return
        size = frames.page_size
        write = frames.store if frames.live else frames.write
        for page, count in self._driver.engine.wanted_runs(message):
            low = (page - message.page) * size
            write(page, payload[low : low + count * size])
        self._installed(message, frames)

    def pages(self, link: Link, fields: Fields) -> None:
        """Handle the header of a long page message, whose payload is still arriving."""
        message = self._checked(link, fields)
        self._frames_of(message, fields.length)
        self._driver.payloads.begin(link, message, fields.length)

    def adopt(self, link: Link, fields: Fields) -> None:
        """Take over a long page message that C has begun to store in the frames."""
        self._driver.payloads.adopt(link, unpack_coherence(fields))

    def received(self, link: Link, fields: Fields) -> None:
        """Handle a long page message whose payload is complete."""
        self.python_events += 1
        message = self._driver.payloads.finish(link)
        if frames := self._driver.frames.get(message.region):
            self._installed(message, frames)

    def _installed(self, message: Message, frames: Frames) -> None:
        self.pages_in += message.count
        self.bytes_in += message.count * frames.page_size
        self._driver.access.count_moved(message.region, message.count * frames.page_size)
        self._driver.engine.message(message, time.monotonic_ns())
        self._driver.perform()

    def _checked(self, link: Link, fields: Fields) -> Message:
        """Decode the header of a message; raise `WireError` if this peer may not send such a message."""
        message = unpack_coherence(fields)
        region = self._driver.engine.regions.get(message.region)
        if message.kind in TURN_KINDS:
            wrong = validation.turn_message(message, link.node)
        elif region is None:
            return message
        else:
            wrong = region.check(message, link.node)
        if wrong is not None:
            raise WireError(f"invalid coherence message of kind {message.kind}: {wrong}")
        return message

    def _frames_of(self, message: Message, length: int) -> Frames | None:
        """Return the frames of a DATA message's region, or None if the region was destroyed."""
        frames = self._driver.frames.get(message.region)
        if frames is not None and length != message.count * frames.page_size:
            pages = message.count
            raise WireError(
                f"malformed DATA message: expected {pages * frames.page_size} bytes for {pages} pages, got "
                f"{length}"
            )
        return frames

    def link_lost(self, link: Link) -> None:
        """Discard the payload that was arriving over a link that has closed."""
        self._driver.payloads.link_lost(link)
