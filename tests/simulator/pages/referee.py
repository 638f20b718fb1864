"""Judges the locks of versioned pages by the requests that reach the store and the answers that leave it."""

from __future__ import annotations

import graphlib
import math
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

from dsm.errors import Status
from dsm.services.protocol.store.locks import PageLocks
from dsm.services.protocol.wire.store.framing import Withdraw
from dsm.services.protocol.wire.store.pages import CommitPages, LockPage, PageKey, RenewLock
from simulator.world import Violation


@dataclass
class ObservedLock:
    """A lock that was granted and not yet released."""

    request: LockPage
    expiry: float
    #: True after a conflicting request has succeeded.
    overtaken: bool = False


def _pages(request: Any) -> list[PageKey]:
    """Return the pages for which a request must queue."""
    if isinstance(request, CommitPages) and request.lock is None:
        return sorted(request.writes)
    return [request.key] if isinstance(request, LockPage) else []


def _compatible(*requests: Any) -> bool:
    return all(getattr(request, "shared", False) for request in requests)


class LockReferee:
    """Keeps its own record of the holders and waiters, by connection and number of the request."""

    def __init__(self) -> None:
        #: Unanswered requests with their deadlines, in order of arrival.
        self._open: dict[tuple[int, int], tuple[Any, float]] = {}
        self._held: dict[tuple[int, int], ObservedLock] = {}

    def requested(self, connection: int, number: int, request: Any, now: float) -> None:
        if isinstance(request, Withdraw):
            call = connection, request.number
            if call in self._open and _pages(
                self._open[call][0]
            ):  # the commit of an edit cannot be withdrawn
                del self._open[call]
            request = self._held.pop(call, None)  # the answer is about this lock
        if number:
            timeout = getattr(request, "timeout", None)
            self._open[connection, number] = request, math.inf if timeout is None else now + timeout

    def closed(self, connection: int) -> None:
        for calls in (self._open, self._held):
            for call in [each for each in calls if each[0] == connection]:
                del calls[call]

    def answered(self, connection: int, number: int, status: int, value: Any, now: float) -> None:
        call = connection, number
        if call not in self._open:
            return
        request, deadline = self._open[call]
        if status == Status.CANCELLED and now < deadline:
            raise Violation(f"{request} timed out {deadline - now:.3f} s early")
        if isinstance(request, ObservedLock):
            self._check_holder(request, value, now)
        elif lock := self._held.get((connection, getattr(request, "lock", None))):
            self._check_holder(lock, status != Status.LEASE_EXPIRED, now)
            if not isinstance(request, RenewLock):
                del self._held[connection, request.lock]
            elif not status:
                lock.expiry = now + request.duration
        elif not status:
            self._check_turn(call, request, now)
            if isinstance(request, LockPage):
                self._held[call] = ObservedLock(request, now + request.duration)
        del self._open[call]

    def _check_holder(self, lock: ObservedLock, confirmed: bool, now: float) -> None:
        if confirmed and lock.overtaken:
            raise Violation(f"exclusion: {lock.request} is still valid after a conflicting request succeeded")
        if not confirmed and now < lock.expiry:
            raise Violation(f"{lock.request} was revoked before it expired")

    def _check_turn(self, call: tuple[int, int], request: Any, now: float) -> None:
        pages = _pages(request)
        for lock in self._held.values():
            if lock.request.key in pages and not _compatible(request, lock.request):
                if now < lock.expiry:
                    raise Violation(f"exclusion: {request} succeeded while {lock.request} is held")
                lock.overtaken = True
        for other, (earlier, _) in self._open.items():
            if other == call:
                break
            # On arrival, a commit joins only the queue of its first page.
            if min(_pages(earlier), default=None) in pages and not _compatible(request, earlier):
                raise Violation(f"fairness: {request} overtook {earlier}")

    def check_deadlines(self, locks: PageLocks, now: float) -> None:
        """After a tick, no request is queued beyond its deadline."""
        for page in locks.pages.values():
            for claim in page.queue:
                call = claim.call.connection, claim.call.number
                if call not in self._open:
                    raise Violation(f"{claim.call} is still queued after its caller has left")
                if self._open[call][1] <= now:
                    raise Violation(f"{self._open[call][0]} is still waiting after its deadline")


def check_no_deadlock(locks: PageLocks) -> None:
    """No threads wait for each other in a cycle."""
    awaited = defaultdict(list)
    for page in locks.pages.values():
        for claim in page.queue:
            awaited[claim.owner] += [holder.owner for holder in page.holders if not holder.committing]
    try:
        graphlib.TopologicalSorter(awaited).prepare()
    except graphlib.CycleError as error:
        raise Violation(f"deadlock among these sessions and threads: {error.args[1]}") from None
