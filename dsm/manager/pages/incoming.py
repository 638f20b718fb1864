"""Checks the messages about pages that arrive from other nodes, and reports them to the coherence engine.

The pages in a message go into their frames first, so that the engine can grant access to them.
"""

import time

from dsm._native import lib
from dsm.errors import WireError
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers import validation
from dsm.manager.peers.link import Link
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
        self.python_events = 0

    def message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a coherence message that has arrived completely."""
        self.python_events += 1
        if self._unreported and self._driver.backup_batches.is_stale(link.node, fields.region):
            return
        message = self._checked(link, fields)
        kind = message.kind
        if kind == _DATA:
            self._driver.payloads.store(message, payload)
            self._stored(message)
            return
        if kind in (_FETCH, _INVALIDATE):
            self._driver.poll_applied()
        self._driver.engine.message(message, time.monotonic_ns())
        self._driver.perform()

    def update_message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a message of the update protocol that the wait has left to Python."""
        self.python_events += 1
        self._driver.updates.receive(link.node, pack(*fields[2:]), payload)

    def pages(self, link: Link, fields: Fields) -> None:
        """Handle the header of a long page message, whose payload is still arriving."""
        self._driver.payloads.begin(link, self._checked(link, fields), fields.length)

    def adopt(self, link: Link, fields: Fields) -> None:
        """Take over a long page message that C has begun to store in the frames."""
        self._driver.payloads.adopt(link, unpack_coherence(fields))

    def received(self, link: Link, fields: Fields) -> None:
        """Handle a long page message whose payload is complete."""
        self.python_events += 1
        self._stored(self._driver.payloads.finish(link))

    def _stored(self, message: Message) -> None:
        """Let the engine grant access to pages that are in their frames, unless the region was destroyed."""
        engine = self._driver.engine
        if region := engine.regions.get(message.region):
            lib.dsm_count_arrival(engine.steps.native, region.native, message.count)
            engine.message(message, time.monotonic_ns())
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
        pages, length = message.count, fields.length
        if region and message.kind == _DATA and not lib.dsm_payload_fits(region.native, pages, length):
            expected = pages * region.page_size
            raise WireError(
                f"malformed DATA message: expected {expected} bytes for {pages} pages, got {length}"
            )
        return message

    def link_lost(self, link: Link) -> None:
        """Discard the payload that was arriving over a link that has closed."""
        self._driver.payloads.link_lost(link)
