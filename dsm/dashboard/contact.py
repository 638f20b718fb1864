"""Sends the dashboard's requests to one of the cluster's managers on this machine.

If that manager dies or stops, the next request goes to another one.  Every request has its own connection, so
any thread can send one.
"""

from dsm.errors import DSMError, NodeLostError, PageTimeoutError, UsageError
from dsm.inspection import ManagerConnection, failure_reason, find_clusters
from dsm.protocol.wire.monitoring.administration import AdminAction, Administer, Administered
from dsm.protocol.wire.monitoring.observation import NodeActivity, Observation, ObservationQuestion, Observe
from dsm.protocol.wire.monitoring.status import STOPPED
from dsm.system.processes.proc import manager_sockets, process_state
from dsm.system.secret import admin_key

#: How long to wait for an administrative request.
_ACTION_S = 300.0


class ClusterContact:
    """Finds a cluster and sends requests to it.

    Parameters
    ----------
    address
        The local socket of a manager; None for the only cluster on this machine.
    """

    def __init__(self, address: str | None) -> None:
        self.address = address
        #: Empty until a cluster is found.
        self.cluster = ""
        #: The sockets of the cluster's managers, starting with the one that answered last.
        self._sockets: list[str] = []

    def find(self) -> bool:
        """Choose the cluster to watch; return False if no cluster is running.

        Raises
        ------
        UsageError
            There are several clusters, or no manager answers at the address.
        """
        try:
            found = find_clusters(self.address).clusters
        except (OSError, DSMError) as error:
            raise UsageError(
                f"no manager answers at {self.address}: {failure_reason(error)}. `dsm status` lists them"
            ) from None
        if len(found) > 1:
            local = manager_sockets()
            names = [max((node.socket for node in each.nodes), key=local.__contains__) for each in found]
            raise UsageError(f"{len(found)} clusters are running. Pass one of {', '.join(names)}")
        if found:
            self.cluster = found[0].cluster
            self._sockets = sorted((n.socket for n in found[0].nodes), key=lambda name: name != self.address)
        return bool(found)

    def observe(self, question: ObservationQuestion) -> Observation:
        """Ask all nodes.

        Raises
        ------
        PageTimeoutError
            The cluster has managers on this machine, but none answers.
        NodeLostError
            The cluster has no manager on this machine.
        """
        failure: DSMError = NodeLostError("the cluster has no node on this machine any more")
        for name in self._sockets:
            try:
                with _connect(name) as manager:
                    seen = manager.fetch(Observe(question), Observation)
            except TimeoutError, PageTimeoutError:
                failure = PageTimeoutError("no node on this machine answers. See `dsm status`")
            except OSError, DSMError:
                continue
            else:
                if seen.cluster == self.cluster:  # a later cluster can reuse a socket's name
                    named = [it.status.socket for it in seen.parts.values() if isinstance(it, NodeActivity)]
                    self._sockets = list(dict.fromkeys([name, *named, *self._sockets]))
                    return seen
        raise failure

    def rediscover(self) -> bool:
        """Look for nodes that joined while the dashboard was not asking; return whether there are any."""
        for each in find_clusters().clusters:
            if each.cluster == self.cluster:
                self._sockets = [node.socket for node in each.nodes]
                return True
        return False

    def connect(self, timeout_s: float | None = None) -> ManagerConnection:
        """Connect to a running manager of the cluster, or raise `NodeLostError`."""
        for name in self._sockets:
            try:
                return _connect(name, timeout_s)
            except OSError, DSMError:
                continue
        raise NodeLostError("no node of the cluster is running on this machine. See `dsm status`")

    def administer(self, action: AdminAction, secret: bytes) -> str:
        """Carry out an action, and return the result as a sentence.  A failed request is not repeated."""
        with self.connect(_ACTION_S) as manager:
            try:
                reply = manager.call(Administer(action, admin_key(secret, self.cluster)))
            except TimeoutError:
                raise PageTimeoutError(
                    f"no result after {_ACTION_S:g} s; the request continues. See `dsm status`"
                ) from None
            except DSMError as error:
                raise type(error)(str(error).removeprefix(f"the manager at {manager.address}: ")) from None
        assert isinstance(reply, Administered)
        return reply.message


def _connect(name: str, timeout_s: float | None = None) -> ManagerConnection:
    manager = ManagerConnection(name, timeout_s)
    if process_state(manager.pid).letter.upper() == "T":
        manager.close()
        raise PageTimeoutError(f"the manager at {name} is {STOPPED['T']}")
    return manager
