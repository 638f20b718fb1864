"""Logs every page fault and coherence message if ``DSM_LOG=debug`` is set.

The logging functions are installed only at that level, so a fault costs nothing extra otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsm.errors import WireError
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.link import Inbox, Link
from dsm.protocol.coherence.messages import Kind, Message, Send, SendPages
from dsm.protocol.wire.header import Family, Fields, unpack_coherence
from dsm.protocol.wire.memory.direct_copy import LoanKind
from dsm.system.log import logger

_KINDS = {int(kind): kind.name for kind in Kind}


def trace(driver: PageDriver, inbox: Inbox) -> None:
    """Log the faults of this node's workers, and the coherence messages that the node sends and receives."""
    fault, message, pages = driver.fault, inbox.families[Family.COHERENCE], inbox.pages

    def traced_fault(region: int, page: int, write: bool, waiter: int, worker: int, ip: int) -> None:
        logger.debug(
            "worker %d: %s page %d of region %d", worker, "writes" if write else "reads", page, region
        )
        fault(region, page, write, waiter, worker, ip)

    def traced_message(link: Link, fields: Fields, payload: memoryview) -> None:
        _log_received(fields)
        message(link, fields, payload)

    def traced_pages(link: Link, fields: Fields) -> None:
        _log_received(fields)
        pages(link, fields)

    def traced_loan(link: Link, fields: Fields, payload: memoryview) -> None:
        if fields[3] == LoanKind.LEND:
            _log_received((*fields[:3], Kind.DATA, *fields[4:]))
        driver.loans.receive(link, fields, payload)

    setattr(driver, "fault", traced_fault)  # noqa: B010 (mypy refuses to assign a method)
    inbox.families[Family.COHERENCE] = traced_message
    inbox.families[Family.LOANS] = traced_loan
    inbox.pages = traced_pages
    for effect in (Send, SendPages):
        driver.effects[effect] = _traced_send(driver.effects[effect])


def _traced_send(perform: Callable[[Any], None]) -> Callable[[Any], None]:
    def send(effect: Any) -> None:
        logger.debug("to node %d: %s", effect.node, _describe(effect.message))
        perform(effect)

    return send


def _log_received(fields: Fields) -> None:
    try:
        logger.debug("received: %s", _describe(unpack_coherence(fields)))
    except WireError:  # reported when the message is handled
        logger.debug("received: a message of kind %d", fields[3])


def _describe(message: Message) -> str:
    kind = _KINDS.get(message.kind, f"kind {message.kind}")
    pages = f"region {message.region} page {message.page}+{message.count}"
    return f"{kind} {pages} request {message.request} of node {message.node} flags {message.flags:#x}"
