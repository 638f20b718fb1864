"""Connects a worker to the store.  `dsm.services.manager.store.driver` describes the routes."""

import os
import socket

from dsm.base.limits import STORE_TIMEOUT_S
from dsm.protocol.wire import control
from dsm.protocol.wire.address import parse_address
from dsm.protocol.wire.handshake import NONCE_BYTES, StoreHandshake
from dsm.services.protocol.wire.store.framing import ServedBy, frame
from dsm.system.network.sockets import authenticate, tune
from dsm.worker.runtime.attachment import Attachment


class DirectStoreSocket(socket.socket):
    """A connection to a manager that runs the store, and can therefore take over a client's socket."""


def dial_store(attachment: Attachment, for_client: bool = False) -> socket.socket:
    """Return a new, authenticated connection to the store.  See `control.OpenStore` for `for_client`."""
    route, received = attachment.session.call(control.OpenStore(for_client), control.StoreRoute)
    if not route.address:
        return DirectStoreSocket(fileno=received.take(1)[0])
    if is_bridged := attachment.attached.tls:
        sock = socket.socket(fileno=received.take(1)[0])
        sock.settimeout(STORE_TIMEOUT_S)
    else:
        sock = socket.create_connection(parse_address(route.address), STORE_TIMEOUT_S)
    try:
        if not is_bridged:
            tune(sock)
            authenticate(sock, StoreHandshake(route.key, os.urandom(NONCE_BYTES)))
        if for_client and route.gateway is not None:
            sock.sendall(frame(0, ServedBy(route.gateway)))
    except BaseException:
        sock.close()
        raise
    return sock
