"""Finds the node that this process belongs to, and starts it if necessary.

Under Dask or Ray, `locate` selects the node.  Otherwise, the first matching rule does:

1. ``DSM_PRIVATE=1``: a separate private node for this program.
2. ``DSM_NODE=@dsm-…``: that node.  A parent's ``private:@dsm-…`` is ignored once its node has ended,
   and in a job on several hosts.  A rank's value is ignored in the Slurm jobs that it starts.
3. Under a launcher such as srun (`launchers`): the job's node on this host (`rendezvous`).
4. The node of this program or of the nearest ancestor that has one (`relatives`).
5. A new private node for this program.

All processes of a job or program compute the same address.  The first process to bind it starts the manager
and passes it the socket.  The other processes wait in the socket's listen queue.

A process that attaches only to open a reference never starts a node.  If the rules find no running node, the
process connects to an address derived from the cluster id in the reference.
"""

import os
import socket
import time
import warnings
from collections.abc import Callable, Iterable, Iterator

from dsm.base.settings import settings
from dsm.errors import NodeLostError, UsageError
from dsm.system.processes import proc
from dsm.system.processes.manager_process import (
    claim_address,
    cluster_address,
    is_of_outer_job,
    rank_variables,
    start_private,
)
from dsm.system.processes.progress import STALL_S
from dsm.worker.discovery import launchers
from dsm.worker.discovery.rendezvous import Rendezvous
from dsm.worker.runtime import current, process_tree
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.fault_errors import Raiser
from dsm.worker.runtime.process_tree import Place

#: Seconds between attempts while another process has bound an address but is not listening on it.
_BOUND_PAUSE_S = 0.002
#: `dsm.worker.elastic` sets this.  If it returns None, the rules apply.
locate: Callable[[], Place | None] | None = None


def join(raiser: Raiser) -> Attachment:
    """Attach this process to its node."""
    if locate and (place := locate()):
        return Attachment(place, raiser)
    wants_tls = settings.tls_switch
    is_placed_by_dsm = settings.node_scope or settings.node.startswith("private:")
    found = _NodeSearch(raiser).run()
    if found.rank == 0 and not is_placed_by_dsm and not found.place.guest:
        settings.warn_of_unknown()  # otherwise, rank 0, `dsm run` or the parent process warns
    # Outside a job, DSM_TLS may be meant only for a lease server or client.
    if wants_tls and found.place.rank is not None and not found.attached.tls and len(found.nodes()) > 1:
        found.close(failed=True)
        raise UsageError(
            f"cannot attach rank {found.rank}: DSM_TLS is on, but its cluster runs without TLS. Give all "
            "ranks and nodes the same DSM_TLS"
        )
    return found


class _NodeSearch:
    """A search for this process's node, following the rules in the module docstring."""

    def __init__(self, raiser: Raiser) -> None:
        self._raiser = raiser
        self._lineage = process_tree.own_lineage()
        self._program = process_tree.program(self._lineage)
        #: False if /proc shows another PID namespace, whose process ids cannot be used in system calls.
        self._has_own_ids = self._lineage[0].pid == os.getpid()
        self._cluster, self._what = current.opening.get()

    def run(self) -> Attachment:
        if settings.private:
            return self._by_cluster() if self._cluster else self._isolated()
        if found := self._named():
            return found
        job = launchers.find_job(self._lineage)
        if self._cluster:
            places = [self._place_in(job)] if job and job.daemon else self._of_relatives()
            return self._first(places) or self._by_cluster()
        return _export(self._of_job(job) if job else self._of_program())

    def _first(self, places: Iterable[Place]) -> Attachment | None:
        """Attach to the first of these nodes that is running."""
        for place in places:
            try:
                found = Attachment(place, self._raiser)
            except ConnectionError, FileNotFoundError:  # includes NodeLostError
                continue
            if not place.private or self._cluster in ("", found.cluster):
                return found
            found.close()
        return None

    def _isolated(self) -> Attachment:
        """Join or start the node that this program's processes share when they have DSM_PRIVATE set."""
        place = Place(process_tree.address_of(self._program[-1].pid, "DSM_PRIVATE"), private=True)
        return _export(self._meet(place.address, lambda: [place], self._start_for_program))

    def _start_for_program(self, listener: socket.socket) -> None:
        is_worker = len(self._program) > 1 and self._has_own_ids
        start_private(listener, self._program[-1].pid if is_worker else None)

    def _check_network(self) -> None:
        """Raise `UsageError` if a network namespace separates this process from its program or node."""
        named = settings.node.removeprefix("private:")
        for process in self._lineage[1:]:
            if not proc.in_other_network(process.pid):
                continue
            addresses = {named, process_tree.address_of(process.pid)}
            addresses.update(place.address for place in process_tree.published(process.pid))
            if process in self._program or addresses & proc.manager_sockets(process.pid).keys():
                raise UsageError(
                    f"cannot attach to the node of parent process {process.pid}: it is in another network "
                    "namespace. Either run both processes in the same namespace, or start `dsm node` in "
                    "each namespace and set DSM_NODE. For a separate cluster, set DSM_PRIVATE=1"
                )

    def _named(self) -> Attachment | None:
        value = settings.node
        if not value or is_of_outer_job(value):
            return None
        private, address = value.startswith("private:"), value.removeprefix("private:")
        if not address.startswith("@") or len(address) < 2:
            raise UsageError(
                f"cannot attach: DSM_NODE is {value!r}. Set it to '@dsm-…' or 'private:@dsm-…', or unset it"
            )
        rank, size = (None, None) if private else launchers.rank_and_size("DSM_RANK", "DSM_SIZE")
        if rank is None and (job := launchers.find_job(self._lineage)):
            if private and not job.is_on_one_host and not self._cluster:
                return None  # the node of the program that ran the launcher; other hosts cannot join it
            rank, size = job.rank, job.size
        place = Place(address, private, rank, size)
        if private:
            return self._first([place])
        try:
            return Attachment(place, self._raiser)
        except (ConnectionError, FileNotFoundError) as error:
            self._check_network()
            raise NodeLostError(
                f"no manager answers at DSM_NODE={value} ({error}): its job has ended. "
                "Start the program with `dsm run`, or unset DSM_NODE for a private node"
            ) from None

    def _by_cluster(self) -> Attachment:
        if found := self._first([Place(cluster_address(self._cluster), guest=True)]):
            return found
        raise UsageError(
            f"cannot open {self._what}: it belongs to cluster {self._cluster}, which has no node on this "
            "host. Keep the sender attached until the reference is opened. If it runs on another host, add "
            "this host to its cluster with `dsm node`"
        )

    def _place_in(self, job: launchers.LaunchedJob) -> Place:
        assert job.daemon is not None
        address = process_tree.address_of(job.daemon, job.identity)
        return Place(address, rank=job.rank, size=job.size, guest=len(self._program) > 1)

    def _of_job(self, job: launchers.LaunchedJob) -> Attachment:
        if job.daemon is None or not self._has_own_ids:
            if found := self._first(self._of_relatives()):
                return found
            reason = "this process cannot see the launcher, because it is detached or in a PID namespace"
        elif proc.in_other_network(job.daemon):
            reason = "the launcher is in another network namespace"
        else:
            place = self._place_in(job)
            if not job.is_on_one_host:
                return Rendezvous(job, place).attach(self._raiser)

            def start(listener: socket.socket) -> None:
                start_private(listener, job.daemon, job.size, job.rank_variable)

            return self._meet(place.address, lambda: [place], start)
        raise UsageError(
            f"cannot attach rank {job.rank} of this {job.command} job: {reason}. Start `dsm node` on each "
            "host and set DSM_NODE, or set DSM_PRIVATE=1 to give each rank a separate cluster"
        )

    def _of_relatives(self) -> Iterator[Place]:
        for process in self._lineage:
            if process is not self._lineage[0]:
                yield from process_tree.published(process.pid)
            yield Place(process_tree.address_of(process.pid), private=True)
        yield from process_tree.beyond_namespace()

    def _of_program(self) -> Attachment:
        main = self._program[-1]
        address = process_tree.address_of(main.pid)

        def start(listener: socket.socket) -> Attachment | None:
            # Search again after binding.  If a parent and its child attach at the same time, at least one of
            # them then finds the other.
            if found := self._first(place for place in self._of_relatives() if place.address != address):
                return found
            self._check_network()
            launchers.warn_if_launched()
            for pid in process_tree.descendants_with_nodes(main):
                warnings.warn(
                    f"this program shares no arrays with its child process {pid}, which attached first and "
                    "has its own cluster. Call dsm.attach() before you start the child, or set DSM_PRIVATE=1 "
                    "for the child to keep them separate",
                    RuntimeWarning,
                    stacklevel=1,
                )
            self._start_for_program(listener)
            return None

        return self._meet(address, self._of_relatives, start)

    def _meet(
        self,
        address: str,
        places: Callable[[], Iterable[Place]],
        start: Callable[[socket.socket], Attachment | None],
    ) -> Attachment:
        """Attach to one of `places`.  If none is running, try to bind `address` and call `start`."""
        deadline = time.monotonic() + STALL_S
        while not (found := self._first(places())):
            if time.monotonic() > deadline:
                raise NodeLostError(
                    f"cannot attach: no manager answered at {address} within {STALL_S:g} s. "
                    "Use `ss -xap` to find the process that holds this address, or use `dsm run`"
                )
            listener = claim_address(address)
            if listener is None:
                time.sleep(_BOUND_PAUSE_S)
                continue
            with listener:
                if found := start(listener):
                    break
        return found


def _export(found: Attachment) -> Attachment:
    """Export the node's address for tools and for children that outlive this process."""
    place = found.place
    if place.private:
        os.environ["DSM_NODE"] = f"private:{place.address}"
    elif not place.guest:
        os.environ.update(rank_variables(place.address, place.rank, place.size))
    return found
