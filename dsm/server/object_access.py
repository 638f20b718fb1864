"""Lets the store use this process to allocate, read and write data objects for remote clients."""

from __future__ import annotations

import socket
import threading
from typing import TYPE_CHECKING

from dsm.protocol.wire.store.objects import OfferAgent
from dsm.store.objects.session import ObjectSession, session_of
from dsm.store.session import StoreClient
from dsm.worker.store.connection import dial_store

if TYPE_CHECKING:
    from dsm.worker.node import Node


class ObjectAgent:
    """A lease server's own session at the store.  It begins when the first client needs the store."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._store = StoreClient(node._store.dial, node._store.timeout, node.node_id).used_by(self)
        self._session: ObjectSession | None = None

    def dial_for_client(self) -> socket.socket:
        """Offer this process as an agent, and return a client's connection to the store."""
        heaps = self._node._object_heaps
        assert heaps is not None
        session = session_of(self._store, heaps)
        if session is not self._session:
            session.ask(OfferAgent(heaps.proof(session.link.session)))
            self._session = session
        return dial_store(self._node._attachment, for_client=True)

    def close(self) -> None:
        """End the session once no job is running, or the store could free an object that a job is using."""
        with self._session.working if self._session else threading.Lock():
            self._store.close(self)
