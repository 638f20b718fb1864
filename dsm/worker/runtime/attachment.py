"""The connection between this process and its node's manager.

An attachment consists of the session with the manager, the shared memory for calls and page faults, and the
thread that receives answers.  All parts of a `Node` share one attachment.  After a fork, the child replaces
the connection inside the same object.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from dsm import _native
from dsm.base import limits
from dsm.base.settings import settings
from dsm.errors import ClosedError, NodeLostError
from dsm.protocol.wire import control
from dsm.system.processes import fork_lock, proc
from dsm.worker.runtime import calls, session
from dsm.worker.runtime.fault_errors import PAUSE_NS, Raiser
from dsm.worker.runtime.process_tree import Place, is_multiprocessing_child, publish
from dsm.worker.runtime.threads import Watcher

if TYPE_CHECKING:
    from dsm.worker.runtime.profiling import WorkerProfile
    from dsm.worker.runtime.sampler import AccessSampler

#: Advice to include in an error message when the size of the job is unknown.
HOW_TO_START = (
    "Start the program with `dsm run -n N`, or set DSM_RANK and DSM_SIZE for each of its processes. Under "
    "Dask or Ray, give each task its number and the number of tasks as arguments"
)


class Attachment:
    """Attaches this process to the node at `place` as a worker.

    Parameters
    ----------
    place
        The manager's socket, and the rank of this process.
    raiser
        Raises an exception in this process when a page fault fails.
    timeout_s
        Seconds to wait for the manager's answer, as in `ManagerSession.call`; by default, until it exits.

    Raises
    ------
    OSError
        No manager is listening there, or it did not answer in time.
    NodeLostError
        The manager exited while this process was attaching.
    """

    def __init__(
        self, place: Place, raiser: Raiser, timeout_s: float | Callable[[], float] | None = None
    ) -> None:
        self.place = place
        self.address = place.address
        self.raiser = raiser
        #: Raises `UsageError` at a barrier or collective operation if a shared object has private changes.
        self.check_objects: Callable[[], None] | None = None
        #: Empty while the attachment is open.  `claim_close` adds an entry with `setdefault`.  Exactly one
        #: call succeeds, even if a signal handler closes the node while it is already being closed.
        self._closer: dict[str, object] = {}
        self._descriptors: tuple[int, ...] = ()
        #: Runs in the thread that receives answers; see `Watcher`.
        self.upkeep: Callable[[], float | None] = lambda: None
        #: True if the cluster ends with this process, which is a client of Dask or Ray.
        self.is_founder = False
        self._first_pid = os.getpid()
        self._profile: WorkerProfile | None = None
        self._connect(forked=place.guest, timeout_s=timeout_s)

    def _connect(self, forked: bool, timeout_s: float | Callable[[], float] | None = None) -> None:
        #: True for a forked child, and for other processes that hold no rank.
        self.is_guest = forked
        #: Set while the race check samples this process's accesses.
        self.sampler: AccessSampler | None = None
        self.session = session.connect(self.address)
        self._watcher = Watcher({self.session.fileno(): self.session.receive}, lambda: self.upkeep())
        try:
            attach = control.Attach(os.getpid(), self.place.rank, forked, _program())
            self.attached, received = self.session.call(attach, control.Attached, timeout_s=timeout_s)
            self._descriptors = received.take(5)
            node_fd, worker_fd, doorbell_fd, nudge_fd, pidfd = self._descriptors
            self._descriptors += (publish(self.place),)
            _native.worker_start(
                node_fd=node_fd,
                worker_fd=worker_fd,
                doorbell_fd=doorbell_fd,
                nudge_fd=nudge_fd,
                manager_pidfd=pidfd,
                error_fd=self.raiser.error_fd,
                spin_ns=limits.SPIN_NS,
                map_limit=_map_limit(),
                error_pause_ns=PAUSE_NS,
            )
        except BaseException:
            self._release()
            raise

    @property
    def is_main(self) -> bool:
        """False in a forked child, and in any child of multiprocessing."""
        return os.getpid() == self._first_pid and not is_multiprocessing_child()

    @property
    def is_profiled(self) -> bool:
        """Whether this process has started a profile."""
        return self._profile is not None

    def start_profile(self) -> None:
        """Start profiling this process if DSM_PROFILE is set."""
        if directory := settings.profile:
            from dsm.worker.runtime.profiling import WorkerProfile  # other jobs start faster without it

            self._profile = WorkerProfile(self.session, directory, self.node_id == 0)

    def count_profile_section(self, change: int) -> None:
        """Enter or leave a section of the profile, if there is one; see `WorkerProfile.count_section`."""
        if self._profile:
            self._profile.count_section(change)

    def end_profile(self, failed: bool) -> None:
        """Stop profiling, and print the summary if the job ends with this process."""
        if self._profile:
            is_failed_rank = (
                failed and bool(self.job_size) and not (self.place.guest or self.attached.shares_rank)
            )
            is_owner = self.is_founder or (self.place.private and not self.place.guest and self.rank == 0)
            self._profile.end(self.is_main and (is_failed_rank or is_owner))

    def before_fork(self) -> None:
        """Keep the cluster from reusing addresses until the child has attached."""
        if descriptors := self._descriptors:
            fork_lock.acquire(descriptors[0])

    @property
    def closed(self) -> bool:
        """Whether `close` was called, or this forked child could not attach."""
        return bool(self._closer)

    @property
    def lost(self) -> bool:
        """Whether the manager has exited."""
        return not self._closer and self.session.lost

    @property
    def cluster(self) -> str:
        """Unique id of the cluster."""
        return self.attached.cluster

    @property
    def node_id(self) -> int:
        """Number of this node in the cluster."""
        return self.attached.node

    @property
    def rank(self) -> int:
        """Rank of this worker in its job."""
        return self.attached.rank

    @property
    def job_size(self) -> int | None:
        """Number of workers that a launcher or DSM_SIZE specifies for the job; None if neither does."""
        return self.attached.size if self.attached.launched else self.place.size

    @property
    def size(self) -> int | None:
        """Number of workers in the job; None if it is unknown."""
        if self.job_size is not None:
            return self.job_size
        alone = self.attached.size == 1 and self.place.rank is None and not self.place.elastic
        return self.attached.size if alone or self.place.private else None

    def count_workers(self) -> int:
        """Return how many workers are attached to the cluster."""
        return self.session.call(control.CountWorkers(), control.WorkerCount)[0].workers

    def dead_ranks(self) -> set[int]:
        """Return the ranks whose process or node has died."""
        return set(self.session.call(control.CountWorkers(), control.WorkerCount)[0].dead)

    def nodes(self) -> tuple[int, ...]:
        """Return the numbers of the live nodes."""
        reply, _ = self.session.call(control.ListNodes(), control.NodeList)
        return tuple(reply.nodes)

    def inventory(self) -> control.Inventory:
        """Return all regions, heaps and atomics of the cluster."""
        found = control.Inventory([], [], [])
        while True:
            request = control.ListInventory(
                found.regions[-1].region if found.regions else 0,
                found.heaps[-1].number if found.heaps else 0,
                found.atomics[-1].object if found.atomics else 0,
            )
            part, _ = self.session.call(request, control.Inventory)
            found.regions.extend(part.regions)
            found.heaps.extend(part.heaps)
            found.atomics.extend(part.atomics)
            if not part.more:
                return found

    def claim_close(self) -> bool:
        """Mark the attachment as closed; return False if it was already marked."""
        return self._closer.setdefault("call", me := object()) is me

    def close(self, failed: bool = False, stopped: Callable[[], None] = lambda: None) -> None:
        """Detach from the node: close its memory, cancel waiting calls and stop the threads.

        Parameters
        ----------
        failed
            True to make the manager treat this worker as dead.  Workers that are waiting for it at a barrier
            then get an error.
        stopped
            Called once this process can no longer access shared memory.
        """
        self.end_profile(failed)
        _native.worker_stop()
        stopped()
        with contextlib.suppress(NodeLostError):
            self.session.post(control.KeepViews())
        if not failed:
            self.announce_end()
        self._release()

    def announce_end(self) -> None:
        """Tell the manager that this worker is leaving normally."""
        with contextlib.suppress(NodeLostError):
            self.session.post(control.Leave())

    def _release(self) -> None:
        self.session.lose(ClosedError("this process has closed its node. Call dsm.attach() again"))
        self._watcher.stop()
        self.session.close()
        self._close_descriptors()

    def _close_descriptors(self) -> None:
        descriptors, self._descriptors = self._descriptors, ()
        for descriptor in descriptors:
            os.close(descriptor)

    def renew(self) -> None:
        """After a fork, attach the child as a separate worker.  This does not affect the parent.

        The attachment counts as closed until this has succeeded.
        """
        self.session.close()
        self._watcher.forget()
        if self._profile:
            self._profile.forget()
        self._close_descriptors()
        calls.forget()
        self._closer = {"call": None}
        self._connect(forked=True)
        self._closer = {}


def _map_limit() -> int:
    """Return the number of memory maps above which the shim starts to merge its maps."""
    allowed = proc.max_map_count()
    return max(allowed - limits.VMA_RESERVE, allowed // 2)


def _program() -> str:
    """Return the name of the script, as valid text.  `dsm.start` has no script on the other ranks."""
    name = os.path.basename(sys.argv[0]) if sys.argv else ""
    if name.startswith("-") or name == "__main__.py":
        return ""
    return name[: control.MAX_PROGRAM_LENGTH].encode(errors="replace").decode()
