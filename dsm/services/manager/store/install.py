"""Installs the store, or the route to the node that runs it."""

from functools import partial

from dsm.base.limits import STORE_TIMEOUT_S
from dsm.errors import DSMError, LimitError, Status
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.dialing import Dialed, Dialer
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire.control import OpenStore, StoreRoute
from dsm.protocol.wire.handshake import StoreHandshake, StreamHandshake
from dsm.services.manager.heaps.requests import HeapRequests
from dsm.services.manager.store.driver import StoreDriver
from dsm.services.manager.store.object_streams import ObjectStream
from dsm.services.manager.store.replicated import MovableStore
from dsm.system.loop import Loop


def install_store(core: Core, pages: PageDriver, heaps: HeapRequests, join: str | None) -> StoreDriver | None:
    """Return the store if it can run on this node.  Otherwise, send workers to the node at `join`."""
    members, key = core.members, core.acceptor.store_key
    core.acceptor.services[StreamHandshake] = partial(ObjectStream, core.loop, pages.engine, pages.frames)

    def gateway() -> int | None:
        return members.node if members.group_config.replicas else None

    def redirect(address: str, session: WorkerSession, number: int, _body: OpenStore) -> None:
        route = StoreRoute(address, key, gateway())
        if members.tls:
            _bridge(core.loop, core.dialer, session, number, route)
        else:
            session.answer(number, route)

    if members.etcd:
        store: StoreDriver = MovableStore(core, heaps, key, pages.replicator)
    elif join:
        # With TLS this node dials, and its loop must not wait for a name server.
        address = members.links[members.coordinator].peer if members.tls else join
        core.sessions.on(OpenStore, partial(redirect, address))
        return None
    else:
        store = StoreDriver(core.loop, core.log, heaps, key, core.settings.table_bytes, gateway)
        core.acceptor.services[StoreHandshake] = store.adopt
    core.sessions.on(OpenStore, store.open_pair)
    members.on_node_lost.subscribe(store.node_lost)
    return store


def _bridge(loop: Loop, dialer: Dialer, session: WorkerSession, number: int, route: StoreRoute) -> None:
    """Answer request `number` with a socket that leads along `route`.

    This node encrypts the connection if it leaves the host, so that workers need no TLS key.
    """
    is_answered = False

    def done(result: Dialed | DSMError) -> None:
        nonlocal is_answered
        is_answered = True
        if isinstance(result, DSMError):
            status = Status.LIMIT if isinstance(result, LimitError) else Status.NODE_LOST
            session.fail(number, status, f"cannot reach the store: {result}")
            return
        with result.for_worker(loop) as plain:
            session.answer(number, route, (plain.fileno(),))

    def expire() -> None:
        if not is_answered:
            cancel()
            done(DSMError(f"node 0 did not answer within {STORE_TIMEOUT_S:g} s. Check that it is running"))

    cancel = dialer.start_service(route.address, 0, StoreHandshake, route.key, done)
    loop.call_later(STORE_TIMEOUT_S, expire)
