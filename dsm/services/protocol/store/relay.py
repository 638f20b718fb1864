"""Passes jobs to the processes that can reach an object's memory, and passes their results back.

The relay tracks a job until its process answers or exits, even if the caller has timed out.  Until then, the
process may still touch the memory.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dsm.base.limits import MAX_RELAYED_BYTES
from dsm.errors import DSMError, FullError, NodeLostError, PageTimeoutError, error_for
from dsm.protocol.replication.tracker import RecordKind
from dsm.services.protocol.store.dispatcher import LATER, Dispatcher, StoreCall, StoreService
from dsm.services.protocol.wire.store.objects import JOB, AccessObject, CheckPool, CreateObject, JobDone

_JOB_BYTES = 1024
_UNKNOWN = "If this call was a write, it may still take effect"


@dataclass
class RelayedJob:
    """A job whose process has not answered yet."""

    serial: int
    #: None once the caller has stopped waiting.
    call: StoreCall | None
    session: int
    deadline: float
    nbytes: int
    #: The request that started the job, without its data.
    request: AccessObject | CheckPool | CreateObject


class JobRelay(StoreService):
    """The jobs in flight, and the *agents*: the sessions of lease servers, which act for remote clients.

    ``succeeded(job, result)`` returns the answer for the caller.  ``count(job, 1)`` is called when a job
    begins, and ``count(job, -1)`` when it ends.
    """

    def __init__(
        self, dispatcher: Dispatcher, succeeded: Callable[[RelayedJob, Any], Any],
        count: Callable[[RelayedJob, int], None],
    ) -> None:  # fmt: skip
        self._dispatcher = dispatcher
        self._succeeded = succeeded
        self._count = count
        self.agents: set[int] = set()
        self.jobs: dict[int, RelayedJob] = {}
        self._load: Counter[int] = Counter()
        self._tracker = dispatcher.tracker
        self._tracker.keep("job", RelayedJob, self.jobs, lambda _, job: self._begin(job))
        self._tracker.kinds["agent"] = RecordKind(
            bool,
            lambda: zip(self.agents),
            lambda session: session in self.agents or None,
            lambda session, _: self.agents.add(session),
        )
        dispatcher.services.append(self)
        dispatcher.handlers[JobDone] = self._done

    def agent(self, call: StoreCall, node: int | None = None) -> int:
        """Choose an agent, preferring those without overdue jobs, and then those on `node`.

        With replicas, prefer the caller's own node instead, so that no other node's death can fail the call.
        """
        node = self._dispatcher.gateways.get(call.connection, node)
        if not self.agents:
            raise NodeLostError("cannot reach the object's memory: the lease server has ended. Connect again")
        late = {job.session for job in self.jobs.values() if job.deadline <= self._dispatcher.now}
        sessions = self._dispatcher.sessions
        return min(self.agents, key=lambda each: (each in late, sessions[each].node != node, each))

    def start(
        self, call: StoreCall, session: int, request: AccessObject | CheckPool | CreateObject,
        job: tuple[Any, ...], nbytes: int = 0,
    ) -> object:  # fmt: skip
        """Send a job to a session; return `LATER`.  `nbytes` is the amount of data that it transfers."""
        nbytes += _JOB_BYTES
        if self._load[session] + nbytes > MAX_RELAYED_BYTES:
            raise FullError("cannot reach the object: the process that serves it is overloaded. Try again")
        serial, deadline = next(self._dispatcher.serials), self._dispatcher.now + request.timeout
        self._begin(RelayedJob(serial, call, session, deadline, nbytes, request))
        self._dispatcher.notify(session, JOB, serial, *job)
        return LATER

    def _begin(self, job: RelayedJob) -> None:
        self.jobs[job.serial] = job
        self._load[job.session] += job.nbytes
        self._tracker.mark("job", job.serial)
        self._count(job, 1)

    def _done(self, call: StoreCall, request: JobDone) -> None:
        job = self.jobs.get(request.serial)
        if job is None or job.session != call.session:
            return
        del self.jobs[request.serial]
        self._tracker.mark("job", job.serial)
        self._load[job.session] -= job.nbytes
        try:
            if request.status:
                raise error_for(request.status, request.value if isinstance(request.value, str) else "")
            value = self._succeeded(job, request.value)
            if job.call is not None:
                self._dispatcher.answer(job.call, value)
        except DSMError as error:
            self._fail(job, error)
        self._count(job, -1)

    def _fail(self, job: RelayedJob, error: DSMError) -> None:
        if job.call is not None:
            self._dispatcher.fail(job.call, error)
        self._abandon(job)

    def _abandon(self, job: RelayedJob) -> None:
        job.call = None
        self._tracker.mark("job", job.serial)

    def busy(self) -> bool:
        return any(job.call is not None for job in self.jobs.values())

    def tick(self) -> None:
        for job in self.jobs.values():
            if job.call is not None and job.deadline <= self._dispatcher.now:
                text = "the process that serves the object did not answer in time: it is stopped or cut off"
                self._fail(job, PageTimeoutError(f"{text}. {_UNKNOWN}"))

    def withdraw(self, call: StoreCall) -> bool:
        for job in self.jobs.values():
            if job.call == call:
                self._abandon(job)
                return True
        return False

    def connection_closed(self, connection: int) -> None:
        for job in self.jobs.values():
            if job.call is not None and job.call.connection == connection:
                self._abandon(job)

    def session_ended(self, session: int, cleanly: bool) -> None:
        self.agents.discard(session)
        self._tracker.mark("agent", session)
        del self._load[session]
        for serial in [serial for serial, job in self.jobs.items() if job.session == session]:
            job = self.jobs.pop(serial)
            self._fail(job, NodeLostError(f"the process that served the object has ended. {_UNKNOWN}"))
            self._count(job, -1)
