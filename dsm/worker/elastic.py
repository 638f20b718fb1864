"""Clusters whose workers come and go: the part that `dsm.dask` and `dsm.ray` share.

The engine's client calls `found`, which starts the first node on its host.  The engine carries the resulting
`ClientJoinToken` to every other process, which calls `join`.  The first process on each host starts that
host's node.  Nodes are not children of workers and outlive them.  They all end with the first node, which
ends when the client calls `leave` or dies.

One process can play several *roles*, such as client, scheduler and worker.  It stays in the cluster until its
last role has left.
"""

import contextlib
import functools
import importlib
import os
import pkgutil
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from dsm.base.settings import CLUSTER, settings
from dsm.errors import ClosedError, DSMError, NodeLostError, PageTimeoutError, UsageError
from dsm.inspection import ManagerConnection
from dsm.protocol.wire import control
from dsm.protocol.wire.monitoring.administration import Administer, DrainNode
from dsm.system.join_token import JoinToken, start_first, start_joining
from dsm.system.network.interfaces import find_route
from dsm.system.processes.manager_process import ManagerStart, claim_address, cluster_address
from dsm.system.processes.progress import SharedDeadline
from dsm.system.secret import admin_key
from dsm.worker.attach import attach
from dsm.worker.discovery import find_node, token_file
from dsm.worker.node import current_node
from dsm.worker.runtime import current
from dsm.worker.runtime.process_tree import Place

#: The share of DSM_JOIN_TIMEOUT within which the first node must accept a connection.
_ROUTE_SHARE = 0.6
#: Seconds between attempts while another process is starting this host's node.
_PAUSE_S = 0.05
#: Seconds for which a retiring worker waits for its node to be drained.
_DRAIN_S = 300.0


class ClientJoinToken(NamedTuple):
    """Everything that a process needs to join.  Its pickle contains the secret, but its repr does not."""

    cluster: str
    #: None if the client was already attached.  Only hosts that have a node can then take part.
    join_token: JoinToken | None
    settings: dict[str, str]


class _Enrollment:
    """This process's part in one cluster."""

    def __init__(
        self, client_token: ClientJoinToken, daemon: int | None = None, rank: int = 0, size: int = 0
    ) -> None:
        self.client_token = client_token
        self._rank, self._size = rank, size
        self.node_options = ["--ranks", str(size), *(["--drain-after", str(daemon)] if daemon else [])]
        self.roles: set[str] = set()
        #: Undoes all changes to this process.
        self.undo = contextlib.ExitStack()
        #: Why this host could not join, and the time until which attempts fail without waiting again.
        self._failure = ("", 0.0)

    def direct_attach(self, afterwards: Callable[[], Place | None] | None) -> None:
        """Make `dsm.attach` use this cluster until the process leaves, and `afterwards` from then on."""
        find_node.locate = self._locate
        self.undo.callback(_close_node)
        self.undo.callback(setattr, find_node, "locate", afterwards)

    @property
    def address(self) -> str:
        """The socket of this host's node."""
        cluster, join_token, _ = self.client_token
        return join_token.local_address() if join_token else cluster_address(cluster)

    def _locate(self) -> Place:
        reason, until = self._failure
        if time.monotonic() < until:
            raise NodeLostError(reason)
        timeout_s = settings.join_timeout
        try:
            _ensure_node(self.address, self.client_token.join_token, self.node_options, timeout_s)
        except NodeLostError as error:
            self._failure = str(error), time.monotonic() + timeout_s
            raise
        if self._size:
            return Place(self.address, rank=self._rank, size=self._size)
        return Place(self.address, guest=True, elastic=True)


_lock = threading.RLock()
_enrollment: _Enrollment | None = None


def found(role: str, loopback: bool = False, size: int = 0) -> ClientJoinToken:
    """Start a cluster and attach to it, unless this process already has one.

    With `loopback`, the cluster accepts no other hosts unless DSM_INTERFACE is set.  With a `size`, it runs a
    job of so many ranks, and this process is rank 0.
    """
    global _enrollment
    with _lock:
        if _enrollment is None:
            defaults = {name: value for name, value in settings.forwarded(CLUSTER).items() if value}
            node = current_node()
            if not size and ((node and not node.lost) or settings.node.startswith("@")):
                _enrollment = _Enrollment(ClientJoinToken(attach().cluster, None, defaults))
            else:
                _enrollment = _start_cluster(defaults, loopback, size)
        _enrollment.roles.add(role)
        return _enrollment.client_token


def is_loopback(address: str) -> bool:
    """Return whether other hosts cannot connect to an address of Dask."""
    return address.startswith("inproc:") or "://127." in address or "://[::1]" in address


def _start_cluster(defaults: dict[str, str], loopback: bool, size: int) -> _Enrollment:
    if settings.checkpoints:
        raise UsageError(
            "cannot save checkpoints under Dask or Ray: they need a fixed set of ranks. Unset "
            "DSM_CHECKPOINT, and use node.save()"
        )
    if settings.uses_etcd:
        raise UsageError(
            "cannot use etcd under Dask or Ray: the cluster must end with its client. Unset DSM_METADATA"
        )
    settings.warn_of_unknown()
    enrollment = _Enrollment(ClientJoinToken("", None, defaults), size=size)
    with enrollment.undo as undo, contextlib.ExitStack() as temporary:
        guard, lifeline = socket.socketpair()
        temporary.enter_context(guard)
        undo.enter_context(lifeline)
        os.register_at_fork(after_in_child=lifeline.close)  # a child must not keep the cluster alive
        if loopback:
            _set_defaults({"DSM_INTERFACE": "127.0.0.1"}, temporary)
        options = ["--guard-fd", str(guard.fileno()), *enrollment.node_options]
        join_token = start_first(ManagerStart(options, None, [guard.fileno()]))
        enrollment.client_token = ClientJoinToken("", join_token, defaults)
        enrollment.direct_attach(None)
        node = attach()
        node._attachment.is_founder = True
        node.acquire()  # creates the fence while the only possible home is the first node, which never leaves
        enrollment.client_token = ClientJoinToken(node.cluster, join_token, defaults)
        enrollment.undo = undo.pop_all()
    return enrollment


def join(
    role: str, client_token: ClientJoinToken, is_client: bool = False, daemon: int | None = None,
    rank: int = 0, size: int = 0,
) -> None:  # fmt: skip
    """Attach to a cluster.  Even if this fails, `dsm.attach` uses no other cluster until `leave`.

    A worker or scheduler drops any other node that it has.  A client gets `UsageError` instead.
    If this process starts a node, that node drains itself once the process `daemon` has exited.
    `size` must be that of `found`.
    """
    global _enrollment
    with _lock:
        node = current_node()
        if _enrollment is not None:
            is_taken = _enrollment.client_token.cluster != client_token.cluster
        else:
            is_taken = is_client and node is not None and node.cluster != client_token.cluster
        if is_taken:
            raise UsageError(
                f"cannot join cluster {client_token.cluster}: process {os.getpid()} on host "
                f"{socket.gethostname()} belongs to another one. Close its node and its other clients first"
            )
        if _enrollment is None:
            if node is not None and node.cluster != client_token.cluster:
                node.close()
            _enrollment = _Enrollment(client_token, daemon, rank, size)
            _set_defaults({**client_token.settings, "DSM_NODE": _enrollment.address}, _enrollment.undo)
            _enrollment.direct_attach(None if is_client else _refuse_new_cluster)
        _enrollment.roles.add(role)
        attach()


def leave(role: str, drain: bool = False) -> None:
    """Give up a role, if this process has it.

    With `drain`, this host's node hands over its data and exits, unless it has other workers or pages without
    replicas.
    """
    global _enrollment
    with _lock:
        enrollment = _enrollment
        if enrollment is None:
            return
        enrollment.roles.discard(role)
        if enrollment.roles:
            return
        _enrollment, node = None, current_node()
        enrollment.undo.close()
    cluster, join_token, _ = enrollment.client_token
    if drain and node and join_token:
        request = Administer(DrainNode(node.node_id), admin_key(join_token.secret.encode(), cluster))
        with (
            contextlib.suppress(DSMError, OSError),
            ManagerConnection(enrollment.address, _DRAIN_S) as manager,
        ):
            manager.call(request)


def is_enrolled() -> bool:
    """Return whether this process has a role."""
    return _enrollment is not None


def _close_node() -> None:
    if node := current_node():
        node.close()


def _refuse_new_cluster() -> None:
    """Keep a task that outlives its client from continuing alone.  It can still open references."""
    if not current.opening.get()[0]:
        raise NodeLostError(
            f"cannot attach on host {socket.gethostname()}: this worker's cluster has ended. Register the "
            "plugin again, and keep its client open"
        )


def _set_defaults(variables: dict[str, str], undo: contextlib.ExitStack) -> None:
    for name, value in variables.items():
        if not os.environ.get(name):
            os.environ[name] = value
            undo.callback(os.environ.pop, name, None)


def _ensure_node(address: str, join_token: JoinToken | None, options: list[str], timeout_s: float) -> None:
    """Wait until this host's node answers.  Start it if no other process is doing so."""
    host = socket.gethostname()
    deadline = SharedDeadline(time.monotonic() + timeout_s, timeout_s, lambda: token_file.local_copy(address))

    def left_s() -> float:
        return max(round(deadline.left_s(), 1), 1.0)

    while not _answers(address, left_s()):
        if join_token is None:
            raise UsageError(
                f"host {host} cannot join: the client attached to a cluster that has no node here. Set up "
                "dsm.dask.Plugin or dsm.ray.Hook before the first dsm.attach(), or run `dsm node` here"
            )
        if not deadline.left_s(-_PAUSE_S):
            raise NodeLostError(
                f"host {host} did not join the first node at {' or '.join(join_token.addresses)} within "
                f"{timeout_s:g} s. Run `dsm status` here and on {join_token.host}, or raise DSM_JOIN_TIMEOUT"
            )
        # Finding the route first lets all workers of a cut-off host fail together instead of in turn.
        route = find_route(join_token.addresses, os.environ, left_s() * _ROUTE_SHARE)
        if listener := claim_address(address):
            with contextlib.closing(deadline):
                start_joining(join_token, route, ManagerStart(options, listener, deadline=deadline))
        else:
            time.sleep(_PAUSE_S)


def _answers(address: str, timeout_s: float) -> bool:
    try:
        with ManagerConnection(address, timeout_s) as manager:
            manager.call(control.FindAncestor())  # the cheapest request that needs no attachment
    except ConnectionError, TimeoutError, NodeLostError, PageTimeoutError:
        return False
    return True


# -- ordering at the boundaries of tasks -----------------------------------------------------------------


def begin_task() -> None:
    """Make earlier tasks' writes visible, or raise the reason why this worker has no node."""
    if _enrollment is not None:
        attach().acquire()


def before_sending() -> None:
    """Publish and back up this node's writes, before this process submits a task or returns a result."""
    node = current.node
    if _enrollment is None or node is None:
        return
    if node.closed:  # the program closed it, so its regions are unknown
        attach().release()
    elif any(
        region.options.consistency == "release" or region._info.options.replicas
        for region in list(node._regions._open.values())
    ):
        node.release()


def after_receiving() -> None:
    """Make a finished task's writes visible."""
    if _enrollment is not None:
        with contextlib.suppress(ClosedError, NodeLostError):  # the arrays raise these errors themselves
            attach().acquire()


# -- patching an engine ----------------------------------------------------------------------------------

_TESTED_VERSIONS = {"dask": "2027.1", "ray": "2.61"}


def check_engine(extra: str, internals: Iterable[str]) -> None:
    """Raise an error unless an engine is installed and has all `internals`, given as ``module:attribute``.

    Call this before patching, because tasks could read stale data if only some patches were applied.
    """
    for name in internals:
        try:
            package = importlib.import_module(name.partition(".")[0])
        except ModuleNotFoundError as error:
            raise ModuleNotFoundError(
                f"cannot import dsm.{extra}: {error}. Install it with `pip install 'dsm[{extra}]'`",
                name=error.name,
            ) from None
        try:
            pkgutil.resolve_name(name)
        except ImportError, AttributeError:
            raise UsageError(
                f"cannot use dsm.{extra} on host {socket.gethostname()}: it needs {name}, which version "
                f"{package.__version__} does not have. Upgrade dsm, or install {extra.title()} "
                f"{_TESTED_VERSIONS[extra]}"
            ) from None


def run_before(owner: Any, name: str, action: Callable[[], None]) -> None:
    """Make an engine's function or method call `action` first."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapper(*args: Any, **options: Any) -> Any:
        action()
        return original(*args, **options)

    setattr(owner, name, wrapper)
