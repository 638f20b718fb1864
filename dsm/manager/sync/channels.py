"""Opens *channels*: connections between two workers, for the large values of collective operations.

One worker asks its manager for a socket that leads to the other's manager, and sends a token through it.
That manager keeps its end until a worker claims it with the token, or the first worker hangs up.  So workers
need no port, secret or certificate.  Without TLS, the managers have no further part in the channel.
"""

import contextlib
import select
import socket
from collections.abc import Callable
from functools import partial

from dsm.errors import DSMError, LimitError, NodeLostError, Status
from dsm.manager.core import Core
from dsm.manager.peers.dialing import Dialed
from dsm.manager.storage.resources import shortage
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire.control import CHANNEL_TOKEN_BYTES, ClaimChannel, Done, OpenChannel
from dsm.protocol.wire.handshake import ChannelHandshake
from dsm.system.loop import Loop
from dsm.system.network.sockets import tune


def install_channels(core: Core) -> None:
    """Serve `OpenChannel` and `ClaimChannel`."""
    unclaimed, dials = _UnclaimedEnds(core.loop), _Dials(core)

    def open_channel(session: WorkerSession, number: int, body: OpenChannel) -> None:
        if body.node != core.members.node:
            dials.start(body.node, session, number)
            return
        try:
            near, far = socket.socketpair()
        except OSError as error:
            session.fail(number, Status.LIMIT, shortage(error))
            return
        unclaimed.add(far)
        _hand_over(session, number, near)

    core.acceptor.services[ChannelHandshake] = unclaimed.add
    core.members.on_node_lost.subscribe(dials.remove_node)
    core.sessions.on(OpenChannel, open_channel)
    core.sessions.on(ClaimChannel, unclaimed.claim)


class _Dials:
    """The channels that this node is opening to other nodes."""

    def __init__(self, core: Core) -> None:
        self._core = core
        #: (node, session, number of the request) -> the function that cancels the dial.
        self._pending: dict[tuple[int, WorkerSession, int], Callable[[], None]] = {}

    def start(self, node: int, session: WorkerSession, number: int) -> None:
        core, members = self._core, self._core.members
        if node not in members.nodes or node > members.node:
            session.fail(number, Status.NODE_LOST, f"node {node} is not a live node with a lower number")
            return
        link = members.links.get(node)  # this node has dialed it, so its address is numeric and reachable
        address = link.peer if link and link.is_attached else members.addresses.get(node, "")
        self._pending[node, session, number] = core.dialer.start_service(
            address,
            node,
            ChannelHandshake,
            core.acceptor.store_key,
            partial(self._end, node, session, number),
        )

    def _end(self, node: int, session: WorkerSession, number: int, result: Dialed | DSMError) -> None:
        self._pending.pop((node, session, number), None)
        if isinstance(result, DSMError):
            session.fail(
                number, Status.LIMIT if isinstance(result, LimitError) else Status.NODE_LOST, str(result)
            )
            return
        try:
            plain = result.for_worker(self._core.loop)
        except OSError as error:
            result.sock.close()
            session.fail(number, Status.LIMIT, shortage(error))
            return
        _hand_over(session, number, plain)

    def remove_node(self, node: int) -> None:
        """Stop dialing a node that was declared dead.  If it is only stopped, its host still answers."""
        for key in [key for key in self._pending if key[0] == node]:
            self._pending[key]()
            self._end(*key, NodeLostError(f"node {node} has died"))


def _hand_over(session: WorkerSession, number: int, sock: socket.socket) -> None:
    with sock:
        session.answer(number, Done(), (sock.fileno(),))


class _UnclaimedEnds:
    """The ends of channels that wait for a worker of this node."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._by_token: dict[bytes, socket.socket] = {}

    def add(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        tune(sock)
        self._loop.watch(sock.fileno(), partial(self._read_token, sock, bytearray()))

    def _read_token(self, sock: socket.socket, received: bytearray, _events: int) -> None:
        try:
            data = sock.recv(CHANNEL_TOKEN_BYTES - len(received))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        received += data
        if data and len(received) < CHANNEL_TOKEN_BYTES:
            return
        self._loop.unwatch(sock.fileno())
        token = bytes(received)
        if not data or self._by_token.setdefault(token, sock) is not sock:
            sock.close()
            return
        self._loop.watch(sock.fileno(), lambda _: self._remove(token).close(), select.EPOLLRDHUP)
        with contextlib.suppress(OSError):  # the loop reports the hang-up
            sock.send(b"\0")

    def _remove(self, token: bytes) -> socket.socket:
        sock = self._by_token.pop(token)
        self._loop.unwatch(sock.fileno())
        return sock

    def claim(self, session: WorkerSession, number: int, body: ClaimChannel) -> None:
        if body.token in self._by_token:
            _hand_over(session, number, self._remove(body.token))
        else:
            session.fail(number, Status.NODE_LOST, "another rank has closed its channel")
