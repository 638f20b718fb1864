"""Connects a worker to the depot of its cluster.  `dsm.manager.store.driver` describes the routes."""

from __future__ import annotations

import os
import socket

from dsm.base.limits import DEPOT_TIMEOUT_S
from dsm.protocol.wire import control
from dsm.protocol.wire.address import parse_address
from dsm.protocol.wire.handshake import NONCE_BYTES, DepotHandshake
from dsm.protocol.wire.store.framing import ServedBy, frame
from dsm.system.network.sockets import authenticate, tune
from dsm.worker.runtime.attachment import Attachment


class DirectDepotSocket(socket.socket):
    """A connection to a manager that runs the depot, and can therefore take over a client's socket."""


def dial_depot(attachment: Attachment, for_client: bool = False) -> socket.socket:
    """Return a new, authenticated connection to the depot.  See `control.OpenDepot` for `for_client`."""
    route, received = attachment.session.call(control.OpenDepot(for_client), control.DepotRoute)
    if not route.address:
        return DirectDepotSocket(fileno=received.take(1)[0])
    if is_bridged := attachment.attached.tls:
        sock = socket.socket(fileno=received.take(1)[0])
        sock.settimeout(DEPOT_TIMEOUT_S)
    else:
        sock = socket.create_connection(parse_address(route.address), DEPOT_TIMEOUT_S)
    try:
        if not is_bridged:
            tune(sock)
            authenticate(sock, DepotHandshake(route.key, os.urandom(NONCE_BYTES)))
        if for_client and route.gateway is not None:
            sock.sendall(frame(0, ServedBy(route.gateway)))
    except BaseException:
        sock.close()
        raise
    return sock
