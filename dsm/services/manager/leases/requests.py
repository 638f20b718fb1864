"""Answers requests about leases from this node's workers.

This module forwards the requests to the coordinator, which makes all decisions about leases
(`dsm.services.manager.leases.coordinator`).  It also records which of each worker's mapped leases have ended,
until the worker asks for that list.
"""

from collections import deque
from typing import Final, get_args

from dsm.errors import Status
from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.workers.session import WorkerSession, relay
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.memory import mapped_leases

#: Maximum number of leases in one `LeasesEnded`.
MAX_REPORTED: Final = 4096
#: Maximum number of ended leases to keep for a worker that does not request the list.  A process cannot map
#: more regions than this at a time (vm.max_map_count is 65530 by default), so it has already closed the
#: regions of any older leases.
MAX_PENDING: Final = 65536


class LeaseRequests:
    """Answers requests about leases.

    `regions` sends a worker the descriptors of a region.
    """

    def __init__(self, core: Core, pages: PageDriver, regions: RegionRequests) -> None:
        self._sessions = core.sessions
        self._coordinator = core.coordinator
        self._regions = regions
        self._frames = pages.frames
        self._access = pages.access
        #: The pending `AwaitEnds` request of each worker, and the ended leases that have not been reported to
        #: it yet.
        self._waiting: dict[int, tuple[WorkerSession, int]] = {}
        self._ended: dict[int, deque[int]] = {}
        for question in get_args(mapped_leases.CoordinatorRequest):
            core.sessions.on(question, self._ask)
        core.sessions.on(mapped_leases.AwaitEnds, self._wait)

    def _ask(self, session: WorkerSession, number: int, body: mapped_leases.CoordinatorRequest) -> None:
        """Forward a request to the coordinator."""

        def answer(reply: mapped_leases.CoordinatorReply) -> None:
            if not isinstance(reply, mapped_leases.LeaseOpened):
                session.answer(number, reply)
            elif not self._regions.send_region(session, number, reply.region, reply):
                message = "the lease ended while it was being opened. Take a new lease"
                session.fail(number, Status.LEASE_EXPIRED, message)

        relay(
            self._coordinator, mapped_leases.CoordinatorReply | meta.Finished, session, number, body, answer
        )

    # -- ended leases ------------------------------------------------------------------------------------

    def _wait(self, session: WorkerSession, number: int, _body: mapped_leases.AwaitEnds) -> None:
        before = self._waiting.pop(session.worker, None)
        if before is not None:
            before[0].fail(before[1], Status.USAGE, "the worker sent another AwaitEnds")
        self._waiting[session.worker] = session, number
        self._report(session.worker)

    def region_ends(self, number: int) -> None:
        """Tell the workers that have mapped a lease that it has ended, before they lose access to it."""
        frames = self._frames.get(number)
        if frames is None or frames.region.options.use != "lease":
            return
        for worker in self._sessions.workers:
            if self._access.is_mapped(number, worker):
                self._ended.setdefault(worker, deque(maxlen=MAX_PENDING)).append(number)
                self._report(worker)

    def _report(self, worker: int) -> None:
        ended = self._ended.get(worker)
        if ended and worker in self._waiting:
            session, number = self._waiting.pop(worker)
            reported = [ended.popleft() for _ in range(min(MAX_REPORTED, len(ended)))]
            session.answer(number, mapped_leases.LeasesEnded(reported))

    def remove_worker(self, worker: int) -> None:
        """Forget a worker that has exited, because its number will be reused."""
        self._waiting.pop(worker, None)
        self._ended.pop(worker, None)
