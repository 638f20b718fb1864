"""Decides when to run the expiry callbacks of leases.

This module keeps leases in order of expiry.  It has no thread, clock or connection.  Other handles may renew
a lease, so the caller checks with the server before running a callback.  It skips the check if this client
released the lease.
"""

import heapq
import math
from typing import NamedTuple

from dsm.client.lease import ClientLease
from dsm.client.protocol import Reply, Request
from dsm.errors import ClosedError, DSMError, UnknownLeaseError
from dsm.services.protocol.wire.lease_service import ROW, LeaseOp
from dsm.system.callbacks import Callback

#: How many seconds to pause all requests after the server has failed to answer one.
_RETRY_S = 1.0


class DueLease[L: ClientLease](NamedTuple):
    """A lease that has ended, as far as its handle knows."""

    lease: L
    callback: Callback
    #: The lease's deadline, as known when it became due.
    deadline: float

    @property
    def request(self) -> Request | None:
        """Return the request that checks the lease; None if the lease is known to have ended."""
        if self.deadline == -math.inf:
            return None
        return LeaseOp.INFO, self.lease._credentials, 0, 0, b"", ROW.size


class ExpirySchedule[L: ClientLease]:
    """Leases with expiry callbacks, in order of expiry."""

    def __init__(self) -> None:
        #: Due time, a number that makes entries unique, the lease, the callback.
        self._queue: list[tuple[float, int, L, Callback]] = []
        self._count = 0
        #: After a failed request, the earliest time at which to ask the server again.
        self._silent_until = -math.inf

    def add(self, lease: L, callback: Callback) -> None:
        """Watch a lease."""
        self._count += 1
        heapq.heappush(self._queue, (_due(lease), self._count, lease, callback))

    def reschedule(self, lease: L) -> None:
        """Update the due time of a lease that was renewed or released through its handle."""
        if any(entry[2] is lease for entry in self._queue):
            self._queue = [(_due(lease), *entry[1:]) if entry[2] is lease else entry for entry in self._queue]
            heapq.heapify(self._queue)

    def clear(self) -> None:
        """Stop watching all leases."""
        self._queue.clear()

    def delay(self, now: float) -> float | None:
        """Return the seconds until the next lease is due (0 or less if overdue), or None if there is none."""
        if not self._queue:
            return None
        due = self._queue[0][0]
        return (due if due == -math.inf else max(due, self._silent_until)) - now

    def take(self) -> DueLease[L]:
        """Remove and return the next lease."""
        _, _, lease, callback = heapq.heappop(self._queue)
        return DueLease(lease, callback, lease._deadline)

    def has_ended(self, due: DueLease[L], asked: float, now: float, answer: Reply | DSMError) -> bool:
        """Decide from the server's answer whether a lease has ended.  If not, watch it again.

        Parameters
        ----------
        due
            What `take` returned.
        asked, now
            When the request was sent, and when the answer arrived.
        answer
            The reply, or the error that was raised.
        """
        if isinstance(answer, (ClosedError, UnknownLeaseError)):
            return True
        if isinstance(answer, DSMError):
            self._silent_until = now + _RETRY_S
        elif due.lease._deadline == due.deadline:  # otherwise, its handle has renewed or released it
            due.lease._deadline = asked + answer[2] / 1000
        self.add(due.lease, due.callback)
        return False


def _due(lease: ClientLease) -> float:
    return lease._deadline + 0.001  # servers count in whole milliseconds
