"""Connects this node's watchdog thread (``dsm/_native/manager/watchdog.c``) to those of the other members.

Each pair of watchdogs has its own connection, because a link may be in the middle of a message, and its TLS
may need the GIL.  The higher node dials, authenticates, and sends its number and port.  These and the reports
are not encrypted.  They contain no data, and forged ones could only delay a takeover for a limited time.
"""

import contextlib
import socket
import struct
from collections.abc import Callable
from functools import partial

from dsm._native import check, lib
from dsm.base.limits import JOIN_WAIT_S
from dsm.errors import DSMError
from dsm.manager.peers.acceptor import PeerAcceptor, parse_address
from dsm.manager.peers.dialing import Dialed, Dialer
from dsm.manager.peers.link import Link
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire.address import show_address
from dsm.protocol.wire.handshake import WatchdogHandshake
from dsm.system.log import logger
from dsm.system.loop import Loop

#: The pause after a failed dial.
_REDIAL_S = 1.0
#: The dialing node's number, and the port at which it listens.
_HELLO = struct.Struct("<BH")


class Watchdog:
    """The event loop's side of the watchdog."""

    def __init__(self, loop: Loop, members: Membership, dialer: Dialer, acceptor: PeerAcceptor) -> None:
        self._loop = loop
        self._members = members
        self._dialer = dialer
        self._key = acceptor.store_key
        #: Node -> the function that cancels the dial.  A failed dial stays here until the next one may begin.
        self._dials: dict[int, Callable[[], None]] = {}
        #: Where the higher nodes listen.  A lower node listens at the other end of its link.
        self._addresses: dict[int, str] = {}
        acceptor.services[WatchdogHandshake] = self._accept
        members.on_link_lost.subscribe(self._disconnect)

    def start(self, period_s: float) -> None:
        """Start the thread, which expects a call of `feed` in every period."""
        try:
            check(lib.dsm_watchdog_start(int(period_s * 1e9)), "start the watchdog thread")
        except OSError as error:
            reason = f"{error.strerror}. Raise `ulimit -u`"
            self._loop.call_later(0, partial(self._members.shut_down, reason))

    def feed(self) -> None:
        """Tell the thread that the loop is on time, and open the missing connections."""
        lib.dsm_watchdog_feed()
        members = self._members
        for node, link in members.links.items():
            if (
                node < members.node
                and link.is_attached
                and not lib.dsm_watchdog_is_connected(node)
                and node not in self._dials
            ):
                done = partial(self._dialed, node)
                self._dials[node] = self._dialer.start_service(
                    link.peer, node, WatchdogHandshake, self._key, done
                )

    def silence(self, node: int) -> int:
        """Return for how many periods a node's watchdog has been silent; -1 before its first report."""
        return int(lib.dsm_watchdog_silence(node))

    def take_busy(self, node: int) -> bool:
        """Return whether a node has reported that it is busy since the last call."""
        return bool(lib.dsm_watchdog_take_busy(node))

    def probe(self, node: int, timeout_s: float, answered: Callable[[], None]) -> None:
        """Call `answered` if a node's loop completes a handshake on a new connection in time."""

        def done(result: Dialed | DSMError) -> None:
            if isinstance(result, Dialed):
                result.sock.close()
                answered()

        if link := self._members.links.get(node):
            address = self._addresses.get(node, link.peer)
            cancel = self._dialer.start_service(address, node, WatchdogHandshake, self._key, done)
            self._loop.set_timeout(timeout_s, cancel)

    def _dialed(self, node: int, result: Dialed | DSMError) -> None:
        if isinstance(result, DSMError):
            logger.info("cannot reach the watchdog of node %d: %s", node, result)
            self._loop.call_later(_REDIAL_S, partial(self._cancel_dial, node))
            return
        del self._dials[node]
        with result.sock as sock, contextlib.suppress(DSMError, OSError):  # `feed` dials again
            sock.send(_HELLO.pack(self._members.node, parse_address(self._members.address)[1]))
            _hand_over(node, sock)

    def _accept(self, sock: socket.socket) -> None:
        fd = sock.fileno()

        def close() -> None:
            if sock.fileno() >= 0:
                self._loop.unwatch(fd)
                sock.close()

        def read_hello(_events: int) -> None:
            try:
                node, port = _HELLO.unpack(sock.recv(_HELLO.size))
                if node > self._members.node and node in self._members.links:
                    self._addresses[node] = show_address(sock.getpeername()[0], port)
                    self._loop.unwatch(fd)
                    with sock:
                        _hand_over(node, sock)
            except BlockingIOError:
                return
            except DSMError, OSError, struct.error:
                pass  # it was a probe, or the peer dials again
            close()

        self._loop.watch(fd, read_hello)
        self._loop.set_timeout(JOIN_WAIT_S, close)

    def _cancel_dial(self, node: int) -> None:
        if cancel := self._dials.pop(node, None):
            cancel()

    def _disconnect(self, link: Link) -> None:
        if self._members.links.get(link.node) is link:
            self._cancel_dial(link.node)
            lib.dsm_watchdog_connect(link.node, -1)


def _hand_over(node: int, sock: socket.socket) -> None:
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    check(lib.dsm_watchdog_connect(node, sock.fileno()), f"watch node {node}")
    sock.detach()
