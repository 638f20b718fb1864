"""Logs every page fault and coherence message if ``DSM_LOG=debug`` is set.

A node uses these classes only at that level, so a fault costs nothing extra otherwise.
"""

from dsm.errors import WireError
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.incoming import IncomingPages
from dsm.manager.peers.link import Link
from dsm.protocol.coherence.messages import Kind, Message, Send, SendPages
from dsm.protocol.wire.header import Fields, unpack_coherence
from dsm.system.log import logger

_KINDS = {int(kind): kind.name for kind in Kind}


class TracedPageDriver(PageDriver):
    """Logs the faults of this node's workers, and the coherence messages that it sends."""

    def fault(self, region: int, page: int, write: bool, waiter: int, worker: int, ip: int) -> None:
        verb = "writes" if write else "reads"
        logger.debug("worker %d: %s page %d of region %d", worker, verb, page, region)
        super().fault(region, page, write, waiter, worker, ip)

    def _send(self, effect: Send) -> None:
        logger.debug("to node %d: %s", effect.node, _describe(effect.message))
        super()._send(effect)

    def _send_pages(self, effect: SendPages) -> None:
        logger.debug("to node %d: %s", effect.node, _describe(effect.message))
        super()._send_pages(effect)


class TracedIncomingPages(IncomingPages):
    """Logs the coherence messages that this node receives."""

    def message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        _log_received(fields)
        super().message(link, fields, payload)

    def pages(self, link: Link, fields: Fields) -> None:
        _log_received(fields)
        super().pages(link, fields)


def _log_received(fields: Fields) -> None:
    try:
        logger.debug("received: %s", _describe(unpack_coherence(fields)))
    except WireError:  # reported when the message is handled
        logger.debug("received: a message of kind %d", fields.kind)


def _describe(message: Message) -> str:
    kind = _KINDS.get(message.kind, f"kind {message.kind}")
    pages = f"region {message.region} page {message.page}+{message.count}"
    return f"{kind} {pages} request {message.request} of node {message.node} flags {message.flags:#x}"
