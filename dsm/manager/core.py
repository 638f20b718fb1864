"""The services on which every feature of a manager is installed."""

import logging
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm._native import ControlBlock, node_control_block_bytes
from dsm._native.paths import FastPaths
from dsm.base.limits import PAGE_TIMEOUT_PARTS, SPIN_NS
from dsm.base.settings import Settings
from dsm.manager.events import Event
from dsm.manager.peers.acceptor import PeerAcceptor
from dsm.manager.peers.dialing import Dialer
from dsm.manager.peers.link import Inbox, Link
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.peering import Peering
from dsm.manager.peers.rpc import CoordinatorClient, Fanout
from dsm.manager.workers.session import Sessions
from dsm.protocol.wire.membership import MetaKind
from dsm.system import log
from dsm.system.log import LimitedLog
from dsm.system.loop import Loop
from dsm.system.processes.manager_process import cluster_address
from dsm.system.tls.policy import NodePolicy


class Core:
    """A node's loop, control block and connections.  They exist before the node has joined a cluster.

    Parameters
    ----------
    settings
        The node's settings.
    name
        Name of the local socket, ``@dsm-…``.
    secret
        The cluster's secret; None for a node that no other node can join.
    listener
        The local socket, if it is already bound.
    """

    def __init__(
        self,
        settings: Settings,
        name: str,
        secret: bytes | None = None,
        listener: socket.socket | None = None,
    ) -> None:
        self.settings = settings
        self.secret = secret or os.urandom(32)
        self.node_fd = os.memfd_create("dsm-node", os.MFD_CLOEXEC)
        os.ftruncate(self.node_fd, node_control_block_bytes())
        self.doorbell_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.control_block = ControlBlock(self.node_fd, self.doorbell_fd)
        loop = self.loop = Loop(SPIN_NS, self.control_block.wait)
        self.is_tracing = log.logger.isEnabledFor(logging.DEBUG)
        self.paths = FastPaths(self.control_block, settings.fast_path and not self.is_tracing)
        self.log = LimitedLog(log.logger.warning, loop.call_later)
        self.sessions = Sessions(loop, self.control_block, name, self.log, listener)
        inbox = self.inbox = Inbox()
        inbox.connect(self.control_block)
        members = self.members = Membership(inbox, self.log, self._shut_down, settings.mesh_nodes)
        tls = NodePolicy(settings.environ)
        self.dialer = Dialer(loop, self.secret, members, tls)
        new_link = partial(Link, loop, None, inbox)
        self.peering = Peering(members, new_link, self.dialer.start, loop.call_later, self.sessions.warn)
        self.acceptor = PeerAcceptor(loop, self.secret, members, inbox, self.log, tls, self.peering.accepted)
        self.coordinator = CoordinatorClient(members)
        #: A request times out after `timeout_ticks` of these events; None means never.  Counting ticks
        #: instead of reading the clock ignores the time for which the node was suspended.
        self.on_tick: Event[[]] = Event()
        self.timeout_ticks = None if settings.page_timeout is None else PAGE_TIMEOUT_PARTS + 1

    def start(self) -> None:
        """Start accepting nodes and workers, and timing their requests."""
        self.acceptor.start()
        self.sessions.accept_workers(cluster_address(self.members.cluster.hex()))
        if (timeout_s := self.settings.page_timeout) is not None:
            self._tick(timeout_s / PAGE_TIMEOUT_PARTS)

    def close(self) -> None:
        """Leave the cluster, then disconnect the workers."""
        self.members.close()
        self.acceptor.close()
        self.sessions.close()

    def fanout[T](
        self, question: MetaKind, reply: MetaKind, answer: Callable[[Any, Callable[[T], None]], None]
    ) -> Fanout[T]:
        """Register `answer` for one kind of question, and return the `Fanout` that asks it."""
        return Fanout(self.members, self.loop.call_later, question, reply, answer)

    def _tick(self, period_s: float) -> None:
        self.on_tick()
        self.loop.call_later(period_s, partial(self._tick, period_s))

    def _shut_down(self, reason: str) -> None:
        if reason:
            log.logger.warning("this node shuts down: %s", reason)
        self.loop.stop()
