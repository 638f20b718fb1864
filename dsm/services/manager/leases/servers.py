"""Lets the coordinator find a lease that exists only on a lease server.

A lease server is a worker that leases its own memory to clients on the network.  It always has one
`AwaitMapLease` request pending.  When a worker opens an unknown lease, the coordinator sends `MapLease` to
every server.  The server that has the lease turns it into a mapped one (`CreateLease` with the same id), and
each server replies `MapLeaseDone`.  The search does not wait for servers that have exited or are stopped.
"""

from collections import deque
from collections.abc import Callable, Iterable, MutableMapping
from dataclasses import dataclass, field

from dsm.base.limits import LEASE_SERVER_WAIT_S
from dsm.errors import Status, UsageError
from dsm.manager.coordinator.interface import Answer, WorkerId
from dsm.manager.metadata.embedded import MetadataStore
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import mapped_leases
from dsm.system.loop import CallLater

#: Called at the end of a search, with the reason if a server has the lease but cannot map it.  Otherwise the
#: argument is None, which means either that the lease is now mapped or that no server has it.
Then = Callable[[control.Failed | None], None]
_MAX_MESSAGE = 1000


@dataclass(eq=False, repr=False)
class _Server:
    """A lease server."""

    #: Answers the server's pending `AwaitMapLease`.
    poll: Answer | None = None
    #: Requests that are waiting for the server's next `AwaitMapLease`.
    queue: deque[mapped_leases.MapLease] = field(default_factory=deque)


@dataclass(eq=False, repr=False)
class _Search:
    """A search for the lease with a given id and key."""

    waiting: list[Then]
    asked: set[WorkerId] = field(default_factory=set)
    awaiting: set[WorkerId] = field(default_factory=set)
    #: A server that did not answer in time.
    silent: WorkerId | None = None


class LeaseServers:
    """The lease servers of a cluster.

    Parameters
    ----------
    call_later
        Schedules a callback on the event loop.
    """

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._servers: dict[WorkerId, _Server] = {}
        #: Searches in progress, by lease id and key.
        self._searches: dict[tuple[bytes, bytes], _Search] = {}
        #: The server and the search of each unanswered `MapLease`, by its number.
        self._open: dict[int, tuple[WorkerId, tuple[bytes, bytes]]] = {}
        self._count = 0
        self._saved: MutableMapping[WorkerId, bool] = {}

    def keep_in(self, store: MetadataStore) -> None:
        """Continue with the servers in a store, and record changes there."""
        self._saved = store.records("lease-servers", dict[WorkerId, bool])
        self._servers = {worker: _Server() for worker in self._saved}
        self._count = store.epoch() << 32  # servers may still answer the previous coordinator's requests

    # -- servers -----------------------------------------------------------------------------------------

    def serve(self, worker: WorkerId) -> None:
        """Register a worker as a lease server."""
        self._servers.setdefault(worker, _Server())
        self._saved[worker] = True

    def wait(self, worker: WorkerId, answer: Answer) -> None:
        """Answer a server with its next `MapLease`, immediately or later."""
        server = self._servers.get(worker)
        if server is None:
            raise UsageError("only lease servers can send AwaitMapLease; send ServeLeases first")
        if server.queue:
            answer(server.queue.popleft())
        else:
            if server.poll is not None:
                server.poll(control.Failed(Status.USAGE, "the server sent another AwaitMapLease"))
            server.poll = answer

    def done(self, worker: WorkerId, body: mapped_leases.MapLeaseDone) -> None:
        """Handle a server's answer to a `MapLease`.  Ignore it if the search is over."""
        found = self._open.get(body.number)
        if found is None:
            return
        if found[0] != worker:
            raise UsageError(f"MapLease {body.number} was sent to another lease server")
        del self._open[body.number]
        if body.status == Status.OK:
            self._finish(found[1], None)
        elif body.status == Status.UNKNOWN_LEASE:
            self._has_no_lease(worker, found[1])
        else:
            status = body.status if body.status in set(Status) else Status.INTERNAL
            self._finish(found[1], control.Failed(status, body.message[:_MAX_MESSAGE]))

    def remove_workers(self, gone: Callable[[WorkerId], bool]) -> None:
        """Forget workers that have left, and do not wait for their answers."""
        for worker in [worker for worker in self._servers if gone(worker)]:
            del self._servers[worker], self._saved[worker]
            for number, (asked, key) in list(self._open.items()):
                if asked == worker and self._open.pop(number, None) is not None:
                    self._has_no_lease(worker, key)

    # -- searches ----------------------------------------------------------------------------------------

    def search(self, worker: WorkerId, body: mapped_leases.OpenLease, then: Then) -> None:
        """Ask every server for a lease, then call `then`, possibly before this method returns.

        If `worker` is itself a lease server, it is asked only if `body.own` is set.
        """
        key = body.id, body.key
        fresh = key not in self._searches
        search = self._searches.setdefault(key, _Search([]))
        search.waiting.append(then)
        self._ask(key, search, [each for each in self._servers if body.own or each != worker])
        if not search.awaiting:
            self._finish(key, None)
        elif fresh:
            self._watch(key, search)

    def _ask(self, key: tuple[bytes, bytes], search: _Search, servers: Iterable[WorkerId]) -> None:
        for worker in servers:
            if worker in search.asked:
                continue
            search.asked.add(worker)
            search.awaiting.add(worker)
            self._count += 1
            self._open[self._count] = worker, key
            request = mapped_leases.MapLease(self._count, *key)
            server = self._servers[worker]
            if server.poll is None:
                server.queue.append(request)
            else:
                poll, server.poll = server.poll, None
                poll(request)

    def _has_no_lease(self, worker: WorkerId, key: tuple[bytes, bytes]) -> None:
        search = self._searches.get(key)
        if search is None:
            return
        search.awaiting.discard(worker)
        if search.awaiting:
            return
        if search.silent is None:
            self._finish(key, None)
        else:
            node, number = search.silent
            why = (
                f"cannot find the lease: the lease server in worker {number} of node {node} does not answer, "
                "because it is stopped or overloaded. Try again"
            )
            self._finish(key, control.Failed(Status.PAGE_TIMEOUT, why))

    def _finish(self, key: tuple[bytes, bytes], refusal: control.Failed | None) -> None:
        search = self._searches.pop(key, None)
        if search is not None:
            for number in [number for number, (_, asked) in self._open.items() if asked == key]:
                worker, _ = self._open.pop(number)
                server = self._servers[worker]
                server.queue = deque(request for request in server.queue if request.number != number)
            for then in search.waiting:
                then(refusal)

    def _watch(self, key: tuple[bytes, bytes], search: _Search) -> None:
        """Check the search periodically, and stop waiting for servers with no pending `AwaitMapLease`."""

        def look() -> None:
            if self._searches.get(key) is not search:
                return
            for worker in list(search.awaiting):
                if self._servers[worker].poll is None:
                    search.silent = worker
                    self._has_no_lease(worker, key)
            if self._searches.get(key) is search:
                self._call_later(LEASE_SERVER_WAIT_S, look)

        self._call_later(LEASE_SERVER_WAIT_S, look)
