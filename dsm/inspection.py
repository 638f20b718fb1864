"""Finds the managers on this machine and asks them about their clusters, without attaching to a node.

Each manager listens on a local socket named ``@dsm-…``, which is listed in ``/proc/net/unix``.  A manager
that answers describes its whole cluster, so one answer per cluster is enough.  A stopped manager cannot
answer, so this module checks the state of its process in ``/proc`` first and does not wait for it.
"""

import contextlib
import itertools
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from dsm.base.settings import settings
from dsm.errors import DSMError, LimitError, NodeLostError, PageTimeoutError, WireError, error_for
from dsm.protocol.wire import control
from dsm.protocol.wire.address import parse_address
from dsm.protocol.wire.monitoring.status import STOPPED, ClusterStatus, SilentNode
from dsm.system.network import control_socket
from dsm.system.network.tcp_owners import find_in_proc
from dsm.system.processes.manager_process import peer_of
from dsm.system.processes.proc import descriptors, manager_sockets, process_state

#: How many seconds a manager has to answer.  The manager uses a shorter timeout to query other nodes.
ANSWER_S = 3.0


@dataclass
class SilentManager:
    """A manager on this machine that is not answering."""

    socket: str
    pid: int
    #: State of its process, as a letter (see `dsm.system.processes.proc.ProcessState`).
    state: str
    reason: str


@dataclass
class LocalClusters:
    """The clusters that have a manager on this machine."""

    clusters: list[ClusterStatus] = field(default_factory=list)
    #: Managers that are not answering and are not known to belong to any of these clusters.
    silent: list[SilentManager] = field(default_factory=list)


def socket_name(value: str) -> str:
    """Extract the local socket from a value of DSM_NODE, which is ``private:@dsm-…`` for a private node."""
    return value[value.index("@") :] if "@" in value else value


def default_address() -> str | None:
    """Return the local socket that DSM_NODE names, if it names one."""
    return socket_name(settings.node) if "@" in settings.node else None


def failure_reason(error: Exception) -> str:
    """Return the reason why a request to a manager failed, without an error number."""
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)


def find_clusters(address: str | None = None) -> LocalClusters:
    """Return the clusters that have a manager on this machine.

    Parameters
    ----------
    address
        The local socket of a manager.  If it is given, only that manager's cluster is returned.

    Raises
    ------
    OSError, DSMError
        The manager at `address` does not answer.
    """
    found = LocalClusters()
    answered: set[str] = set()
    first = [address] if address else []
    for name in itertools.chain(first, (each for each in sorted(manager_sockets()) if each != address)):
        if name in answered:
            continue
        if address and _is_complete(found, address):
            break
        try:
            answer = ask_status(name)
        except OSError, DSMError:
            if name == address:
                raise
            continue  # the manager has just exited, or it belongs to another user
        if isinstance(answer, SilentManager):
            found.silent.append(answer)
        else:
            answered.update(node.socket for node in answer.nodes)
            _add(found, answer)
    _identify_silent(found)
    if address:
        _keep_only(found, address)
    return found


def _add(found: LocalClusters, answer: ClusterStatus) -> None:
    """Add an answer.  If its cluster is already known, add only the nodes that were missing."""
    for index, known in enumerate(found.clusters):
        if known.cluster == answer.cluster:
            nodes = {node.node: node for node in (*answer.nodes, *known.nodes)}
            silent = {node.node: node for node in (*answer.silent, *known.silent) if node.node not in nodes}
            found.clusters[index] = ClusterStatus(
                known.cluster,
                max(known.epoch, answer.epoch),
                tuple(nodes[number] for number in sorted(nodes)),
                tuple(silent[number] for number in sorted(silent)),
            )
            return
    found.clusters.append(answer)


def _is_complete(found: LocalClusters, address: str) -> bool:
    """Return whether every node in the cluster of the manager at `address` has answered."""
    return any(
        not cluster.silent and any(node.socket == address for node in cluster.nodes)
        for cluster in found.clusters
    )


def _keep_only(found: LocalClusters, address: str) -> None:
    """Drop everything that does not belong to the cluster of the manager at `address`."""
    found.clusters = [
        cluster
        for cluster in found.clusters
        if address in {*(node.socket for node in cluster.nodes), *(node.socket for node in cluster.silent)}
    ]
    found.silent = [silent for silent in found.silent if silent.socket == address]


def ask_status(
    address: str, timeout_s: float | None = None, *, is_local: bool = False
) -> ClusterStatus | SilentManager:
    """Ask the manager at `address` about its cluster.

    Parameters
    ----------
    address
        The manager's local socket, ``@dsm-…``.
    timeout_s
        How many seconds to wait for the answer; by default `ANSWER_S`.
    is_local
        True to leave out the other nodes, so that the manager need not connect to them.

    Raises
    ------
    OSError
        No process is listening at `address`.
    AuthenticationError
        The process listening at `address` belongs to another user.
    DSMError
        The manager refused the request, or its answer is malformed.
    """
    timeout_s = ANSWER_S if timeout_s is None else timeout_s
    with ManagerConnection(address, timeout_s) as manager:
        state = process_state(manager.pid).letter
        if state in STOPPED:
            return SilentManager(address, manager.pid, state, STOPPED[state])
        try:
            return manager.fetch(control.GetStatus(is_local), ClusterStatus)
        except TimeoutError:
            state = process_state(manager.pid).letter
            reason = STOPPED.get(state, f"no answer within {timeout_s:g} s")
            return SilentManager(address, manager.pid, state, reason)


class ManagerConnection:
    """A connection to a manager, for requests that can be made without attaching as a worker.

    Parameters
    ----------
    address
        The manager's local socket, ``@dsm-…``.
    timeout_s
        How many seconds to wait for each answer; by default `ANSWER_S`.

    Raises
    ------
    OSError, DSMError
        For the same reasons as in `ask_status`.
    """

    def __init__(self, address: str, timeout_s: float | None = None) -> None:
        self.address = address
        try:
            self._socket = control_socket.connect(address, ANSWER_S if timeout_s is None else timeout_s)
        except BlockingIOError:
            # The listener's queue is full.  Without a connection, there is no way to find the process.
            raise PageTimeoutError(f"the manager at {address} is not accepting connections") from None
        #: The manager's process id.
        self.pid, _ = peer_of(self._socket)
        self._numbers = itertools.count(1)

    def __enter__(self) -> ManagerConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def wait_without_limit(self) -> None:
        """Let later requests wait until the manager answers or exits."""
        self._socket.settimeout(None)

    def call(self, body: control.Request) -> control.Reply:
        """Send a request whose answer has no descriptor.  Raises the same errors as `ask`."""
        with self._exchange(body) as (answer, _):
            return answer

    def ask[R](self, body: control.Request, expect: type[R]) -> tuple[R, int]:
        """Send a request; return the answer and the descriptor sent with it, which the caller must close.

        Raises
        ------
        TimeoutError
            The manager did not answer in time.
        DSMError
            The manager refused the request, or its answer is malformed.
        """
        with self._exchange(body) as (answer, fds):
            if isinstance(answer, expect) and fds:
                return answer, fds.pop()
        raise NodeLostError(f"the manager at {self.address} unexpectedly answered {type(answer).__name__}")

    def fetch[R](self, body: control.Request, expect: type[R]) -> R:
        """Send a request, and decode the file that comes with its answer.  Raises the errors of `ask`."""
        answer, descriptor = self.ask(body, control.StatusReply)
        try:
            return msgspec.msgpack.decode(os.pread(descriptor, answer.nbytes, 0), type=expect)
        except (msgspec.MsgspecError, OSError) as error:
            raise NodeLostError(f"the manager at {self.address} sent a malformed status: {error}") from None
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def _exchange(self, body: control.Request) -> Iterator[tuple[control.Reply, list[int]]]:
        """Yield the answer to a request and its descriptors.  Close those that remain in the list."""
        control_socket.send_call(self._socket, next(self._numbers), body)
        try:
            answer, fds, _ = control_socket.receive_answer(self._socket)
        except EOFError:
            raise NodeLostError(f"the manager at {self.address} closed the connection") from None
        except WireError as error:
            raise NodeLostError(f"the manager at {self.address} sent a {error}") from None
        try:
            if isinstance(answer.body, control.Failed):
                raise error_for(answer.body.status, f"the manager at {self.address}: {answer.body.message}")
            if answer.withheld:
                raise LimitError(f"the manager at {self.address}: {answer.withheld}")
            yield answer.body, fds
        finally:
            for fd in fds:
                os.close(fd)


# -- match silent nodes with silent processes ------------------------------------------------------------


def _identify_silent(found: LocalClusters) -> None:
    """Find the process of each silent node by looking for its end of a connection to another node."""
    for index, cluster in enumerate(found.clusters):
        nodes = tuple(_with_process(node, found.silent) for node in cluster.silent)
        found.clusters[index] = msgspec.structs.replace(cluster, silent=nodes)
        known = {node.pid for node in nodes}
        found.silent = [silent for silent in found.silent if silent.pid not in known]


def _with_process(node: SilentNode, candidates: Sequence[SilentManager]) -> SilentNode:
    for silent in candidates if node.remote and node.local else ():
        found = find_in_proc(silent.pid, parse_address(node.remote), parse_address(node.local))
        if found and f"socket:[{found.inode}]" in descriptors(silent.pid):
            return SilentNode(node.node, node.remote, node.local, silent.pid, silent.state, silent.socket)
    return node
