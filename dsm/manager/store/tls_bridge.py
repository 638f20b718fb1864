"""Connects a worker to the store on node 0 through TLS, so that workers need no key."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from dsm.base.limits import STORE_TIMEOUT_S
from dsm.errors import DSMError, LimitError, Status
from dsm.manager.peers.dialing import Dialed, Dialer
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire.control import StoreRoute
from dsm.system.loop import Loop

if TYPE_CHECKING:
    from dsm.system.tls.connection import TlsSocket


def bridge_to_store(
    loop: Loop, dialer: Dialer, session: WorkerSession, number: int, route: StoreRoute
) -> None:
    """Answer request `number` with a local socket that leads along `route`."""
    is_answered = False

    def done(result: Dialed | DSMError) -> None:
        nonlocal is_answered
        is_answered = True
        if isinstance(result, DSMError):
            status = Status.LIMIT if isinstance(result, LimitError) else Status.NODE_LOST
            session.fail(number, status, f"cannot reach the store: {result}")
            return
        plain, _ = cast("TlsSocket", result.sock).bridge(loop)
        with plain:
            session.answer(number, route, (plain.fileno(),))

    def expire() -> None:
        if not is_answered:
            cancel()
            done(DSMError(f"node 0 did not answer within {STORE_TIMEOUT_S:g} s. Check that it is running"))

    cancel = dialer.start_store(route.address, route.key, done)
    loop.call_later(STORE_TIMEOUT_S, expire)
