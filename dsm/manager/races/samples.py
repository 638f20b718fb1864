"""Brings the ranks' sampled accesses to the coordinator's node, and has them checked there."""

import time
from collections.abc import Callable

from msgspec.structs import replace

from dsm.manager.workers.session import WorkerSession
from dsm.protocol.races.accesses import AccessChecker
from dsm.protocol.wire.races import AccessBatch, ObjectMembers, RaceReport, Suspect

#: A node drops samples while this many wait for the coordinator, which remembers this many shared objects.
_MAX_UNANSWERED, _MAX_OBJECTS = 256, 1024
#: The coordinator also serves pages, so checking gets this share of its time, after a first burst.
_CHECKING_SHARE, _BURST_S = 0.5, 1.0
_OVERLOADED = "some samples, because the first node could not keep up"

_Request = AccessBatch | ObjectMembers


class SampleRouter:
    """``ask(request, then)`` asks the coordinator's node, whose router then gets the request."""

    def __init__(self, ask: Callable[[_Request, Callable[[RaceReport | None], None]], None]) -> None:
        self._ask = ask
        #: The coordinator's latest answer to a sample, and the number of those that are still due.
        self._suspects: list[Suspect] = []
        self._unanswered = 0
        self._has_dropped = False
        #: On the coordinator's node: the shared objects by region, oldest first.
        self.objects: dict[int, ObjectMembers] = {}
        #: The time at which the checks so far will have been within their share.
        self._paid_at = 0.0

    def forward(self, session: WorkerSession, number: int, request: _Request) -> None:
        """Answer a worker immediately.  Its later `ReportRaces` follows this request on the same link."""

        def answered(report: RaceReport | None) -> None:
            self._unanswered -= 1
            if report and isinstance(request, AccessBatch):
                self._suspects = report.suspects

        if self._unanswered < _MAX_UNANSWERED:
            if self._has_dropped and isinstance(request, AccessBatch):
                request, self._has_dropped = _without_samples(request), False
            self._unanswered += 1
            self._ask(request, answered)
        else:
            self._has_dropped = True
        session.answer(number, RaceReport(suspects=self._suspects))

    def check(self, checker: AccessChecker, batch: AccessBatch) -> RaceReport:
        """Check a batch if there is time, and return the suspects."""
        now, used_s = time.monotonic(), time.thread_time()
        checker.receive(
            batch if self._paid_at < now + _BURST_S / _CHECKING_SHARE else _without_samples(batch)
        )
        self._paid_at = max(self._paid_at, now) + (time.thread_time() - used_s) / _CHECKING_SHARE
        return RaceReport(suspects=checker.suspects.current(now))

    def note_members(self, members: ObjectMembers) -> RaceReport:
        """Remember the arrays of a shared object."""
        self.objects[members.region.region] = members
        if len(self.objects) > _MAX_OBJECTS:
            del self.objects[next(iter(self.objects))]
        return RaceReport()


def _without_samples(batch: AccessBatch) -> AccessBatch:
    """An open segment then keeps the earlier bound for its release, which only hides races."""
    return replace(batch, parts=[], limits=[*batch.limits, _OVERLOADED])
