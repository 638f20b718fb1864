"""`Server`: a lease server that runs in a thread of this process.

It owns the listening sockets, the memory and the thread.  `dsm.server.service` does the work.
"""

from __future__ import annotations

import atexit
import contextlib
import errno
import os
import socket
import threading
import weakref
from typing import TYPE_CHECKING

from dsm.base.limits import OS_PAGE_BYTES
from dsm.base.public import public
from dsm.base.units import bytes_of
from dsm.errors import ClosedError, DSMError, LimitError, UsageError
from dsm.protocol.wire.address import is_loopback, parse_address, show_address
from dsm.server.memory import ServerMemory
from dsm.server.service import Service
from dsm.system.log import logger
from dsm.system.processes.signal_mask import block_signals
from dsm.system.secret import checked_secret
from dsm.system.tls.policy import ServerPolicy

if TYPE_CHECKING:
    from dsm.worker.node import Node

_BACKLOG = 1024
#: Errors that a host without IPv6 reports for an IPv6 address.
_NO_SUCH_FAMILY = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)


@public
class Server:
    """Leases memory over TCP.  Clients can use `dsm.connect` or ``dsm lease``, or be written in any language.

    Clients on other hosts must use TLS, unless DSM_TLS is off.

    Parameters
    ----------
    listen : str, default "127.0.0.1:0"
        ``HOST:PORT``.  Port 0 picks a free port (see `address`).  Without a host, the server listens on all
        addresses if it has a secret, and on localhost otherwise.
    size : int or str, default "2G"
        Number of bytes to lease, rounded up to whole pages.  The system allocates memory only for pages that
        have been written to.
    secret : str or bytes, optional
        A shared secret of at least 16 bytes, which clients must know.  Without one, the server accepts only
        processes of the same user on this host, and `listen` must be a loopback address.
    node : Node, optional
        The node that provides the memory (default: ``dsm.attach()``).

    Raises
    ------
    UsageError
        An argument is invalid, or other hosts could connect without a secret.
    LimitError
        The address is in use, or there is not enough memory.

    Examples
    --------
    >>> with dsm.Server(size="64M") as server:  # doctest: +SKIP
    ...     client = dsm.connect(server.address)
    """

    def __init__(
        self,
        listen: str = "127.0.0.1:0",
        size: int | str = "2G",
        secret: str | bytes | None = None,
        node: Node | None = None,
    ) -> None:
        self._listen = parse_address(listen, "listen")
        self._nbytes = -(-bytes_of(size) // OS_PAGE_BYTES) * OS_PAGE_BYTES
        if not self._nbytes:
            raise UsageError("cannot serve leases: size is 0. Pass a size of at least 1")
        self._secret = None if secret is None else checked_secret(secret, "secret=")
        if self._secret is None and not is_loopback(self._listen[0] or "localhost"):
            raise UsageError(
                f"cannot listen on {listen!r} without a secret: other hosts can connect. Pass secret= "
                "(`dsm serve --secret-file F`), or listen on 127.0.0.1"
            )
        if node is not None:
            _check_node(node)
        self._node = node
        self._thread: threading.Thread | None = None
        self._service: Service | None = None
        self._memory: ServerMemory | None = None
        self._addresses: list[str] = []
        self._error: BaseException | None = None
        self._mutex = threading.Lock()
        #: Set when the service has ended, after `close` or an error.
        self.ended = threading.Event()

    # -- lifecycle ---------------------------------------------------------------------------------------

    def start(self) -> Server:
        """Start serving in a thread.  A closed server can be started again, without its old leases."""
        with self._mutex:
            if self._thread is not None:
                raise UsageError("this server is already running. Close it first, or create another one")
            if self._node is None or self._node.closed:
                from dsm.worker.attach import attach

                self._node = attach()
            tls = ServerPolicy(os.environ)
            if self._secret is None and not tls.files:  # DSM_TLS=on is then meant for the job's links
                tls.is_everywhere = False
            with contextlib.ExitStack() as undo:
                listeners = _bind(*self._listen, open_to_all=self._secret is not None)
                for listener in listeners:
                    undo.callback(listener.close)
                memory = ServerMemory(self._node, self._nbytes)
                undo.callback(memory.close)
                service = Service(listeners, memory, self._secret, tls)
                undo.callback(service.close)
                service.join(self._node)
                undo.pop_all()
            self._memory, self._service = memory, service
            self._addresses = [show_address(*each.getsockname()[:2]) for each in listeners]
            self._error = None
            self.ended.clear()
            self._thread = threading.Thread(target=self._run, args=(service,), name="dsm-server", daemon=True)
            self._thread.start()
            atexit.register(self.close)  # runs before the node's exit handler, which was registered earlier
            _running.add(self)
        return self

    def _run(self, service: Service) -> None:
        block_signals()
        try:
            service.run()
        except BaseException as error:
            self._error = error
            logger.error("the lease server at %s has failed: %s", self.address, error)
        finally:
            try:
                with contextlib.suppress(DSMError):
                    service.close()
            finally:
                self.ended.set()

    def close(self) -> None:
        """End all leases and close all connections.  Calling this again has no effect."""
        with self._mutex:
            thread, self._thread = self._thread, None
            if thread is None or self._service is None or self._memory is None:
                return
            atexit.unregister(self.close)
            _running.discard(self)
            self._service.stop()
            thread.join()
            if self._service.context.cluster is not None:
                self._service.context.cluster.close()
            self._memory.close()
            self._service = self._memory = None

    def _after_fork(self) -> None:
        self._mutex = threading.Lock()
        if self._service is not None:
            self._service.abandon()
        self._thread = self._service = self._memory = None

    @property
    def error(self) -> BaseException | None:
        """The error that stopped the server; None while it is running and after `close`."""
        return self._error

    # -- properties --------------------------------------------------------------------------------------

    @property
    def address(self) -> str:
        """Where the server listens, as ``HOST:PORT`` for `dsm.connect`."""
        return self._addresses[0] if self._addresses else show_address(*self._listen)

    @property
    def addresses(self) -> list[str]:
        """All addresses that the server listens on."""
        return list(self._addresses)

    @property
    def size(self) -> int:
        """Total number of bytes that the server can lease out."""
        return self._nbytes

    @property
    def node(self) -> Node | None:
        """The node that provides the memory; if no node was passed, this is None until `start`."""
        return self._node

    def figures(self) -> dict[str, int]:
        """Return the server's counters by name, as `LeaseClient.figures` does.

        Raises
        ------
        ClosedError
            The server is not running.
        """
        service = self._service
        if service is None or self._error is not None:
            raise ClosedError("this server is not running. Call start()")
        return service.calls.ask(service.context.figures)

    def __enter__(self) -> Server:
        return self if self._thread is not None else self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "not started" if self._thread is None else "running"
        return f"<dsm.Server at {self.address}: {self._nbytes} bytes, {state}>"


_running: weakref.WeakSet[Server] = weakref.WeakSet()


def _after_fork() -> None:
    """Close the sockets of all servers in a forked child, because the servers belong to the parent."""
    for server in list(_running):
        server._after_fork()
    _running.clear()


os.register_at_fork(after_in_child=_after_fork)


def _check_node(node: object) -> None:
    from dsm.worker.node import Node

    if not isinstance(node, Node):
        raise UsageError(f"node is a {type(node).__name__}. Pass the result of dsm.attach()")


def _bind(host: str, port: int, open_to_all: bool) -> list[socket.socket]:
    """Return listening sockets for all addresses of a host, all with the same port."""
    if not host:
        host = "" if open_to_all else "localhost"
    try:
        found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise UsageError(
            f"cannot listen on host {host!r}: {error.strerror}. Use an address of this host"
        ) from None
    listeners: list[socket.socket] = []
    last: OSError | None = None
    # Put IPv4 first, because `address` is the first entry, and clients without IPv6 must be able to reach it.
    for family, _, _, _, address in sorted(set(found), key=lambda each: each[0] != socket.AF_INET):
        if listeners and port == 0:
            address = (address[0], listeners[0].getsockname()[1], *address[2:])  # type: ignore[assignment]
        try:
            listeners.append(socket.create_server(address, family=family, backlog=_BACKLOG))
            listeners[-1].setblocking(False)
        except OSError as error:
            last = error
            if error.errno not in _NO_SUCH_FAMILY:
                break
    else:
        last = None if listeners else last
    if last is not None:
        for listener in listeners:
            listener.close()
        reason = os.strerror(last.errno or 0)  # `create_server` adds the address to `strerror`
        raise LimitError(
            f"cannot listen on {show_address(host, port)}: {reason}. Choose another port, or port 0"
        )
    return listeners
