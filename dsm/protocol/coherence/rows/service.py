"""Runs the batches of one node: starts them, resumes them, times them out, and reports their results."""

from collections.abc import Callable

import numpy as np

from dsm.errors import Status
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import RowAnswer
from dsm.protocol.coherence.rows.base import (
    DECLINED,
    SERVED,
    STORE,
    Batch,
    Condition,
    Pieces,
    RowBackend,
    RowError,
    Steps,
)
from dsm.protocol.coherence.rows.requester import RowRequester
from dsm.protocol.coherence.rows.serving import RowServer
from dsm.protocol.vector_time import Time


class RowService:
    """Both sides of all operations on rows.  The driver must check the pieces of each batch."""

    def __init__(self, engine: Engine, backend: RowBackend) -> None:
        self._engine = engine
        self._backend = backend
        self._server = RowServer(engine, backend)
        self.requester = RowRequester(engine, backend, self._server)
        #: The unfinished batches, each with the condition for its next step.
        self.waiting: dict[Batch, tuple[Steps, Condition]] = {}
        #: For the race check: called with a thread's remote store, and the pieces that have taken effect.
        self.recorders: list[Callable[[Batch, Pieces], None]] = []

    def call(self, batch: Batch) -> None:
        """Start the call of a worker.  It ends with `RowBackend.wake`."""
        self._start(batch, self._call(batch))

    def serve(self, node: int, number: int, time: Time, batch: Batch) -> None:
        """Start to serve the request of another node, whose vector time is `time`."""
        if self._engine.checks_races and batch.operation.adds:
            self._engine.fence.note_adder(time)
        self._start(batch, self._answer(node, number, batch))
        if not batch.is_over:  # the link reuses its buffer
            batch.data = memoryview(bytearray(batch.data))

    def _call(self, batch: Batch) -> Steps:
        batch.routes, failure = np.full(len(batch.pieces), DECLINED), None
        try:
            yield from self._settle()
            if self._server.accepts(batch):
                yield from self.requester.call(batch)
        except RowError as error:
            failure = error
        if batch.operation is STORE and batch.region in self._engine.fence.checked:
            self._record(batch)
        self._backend.wake(batch, failure)

    def _record(self, batch: Batch) -> None:
        """Show a store to the race check, which has no twins of its pages (ordering rule 75)."""
        if len(stored := batch.pieces.compress(batch.routes == SERVED)):
            for record in self.recorders:
                record(batch, stored)

    def _answer(self, node: int, number: int, batch: Batch) -> Steps:
        routes = batch.routes = np.full(len(batch.pieces), DECLINED)
        answer, fence = RowAnswer(number), self._engine.fence
        try:
            yield from self._settle()
            if batch.operation is STORE and self._has_expired(batch):
                routes[:] = self._engine.node  # the answer's clock allows another attempt
            elif self._server.accepts(batch):
                yield from self._server.serve(batch, np.arange(len(routes)))
        except RowError as error:
            answer.status, answer.culprit, answer.reason = int(error.status), error.node, error.reason
        else:
            if np.count_nonzero(routes != SERVED):
                answer.routes = routes.astype(np.int16).tobytes()
            if not batch.operation.writes:
                served = batch.pieces.compress(routes == SERVED) if answer.routes else None
                answer.data = batch.data if served is None else self._backend.pack(batch, served)
            elif batch.operation.adds and batch.region in fence.checked:
                answer.time = fence.time
        answer.clock = self._backend.clock()
        self._backend.send(node, answer)

    # -- steps ---------------------------------------------------------------------------------------------

    def _start(self, batch: Batch, steps: Steps) -> None:
        batch.age = self._engine.ages
        self._resume(batch, steps)

    def _settle(self) -> Steps:
        if not self._backend.is_settled():
            yield self._backend.is_settled

    def _resume(self, batch: Batch, steps: Steps, error: RowError | None = None) -> None:
        self.waiting.pop(batch, None)
        try:
            self.waiting[batch] = steps, steps.throw(error) if error else next(steps)
        except StopIteration:
            batch.is_over, batch.data = True, memoryview(b"")

    @property
    def can_advance(self) -> bool:
        """True if the driver must call `advance`.  Any event of the engine can change this."""
        return any(is_ready() for _, is_ready in self.waiting.values())

    def advance(self) -> None:
        """Let each batch take one step if it can."""
        for batch, (steps, is_ready) in list(self.waiting.items()):
            if self._backend.is_settled() and is_ready():
                self._resume(batch, steps)

    def age(self) -> None:
        """Time out the batches that have made no progress.  Call this after `Engine.age`."""
        engine, limit = self._engine, self._engine.timeout_ticks
        for batch, (steps, _) in list(self.waiting.items()):
            if limit is not None and engine.ages - batch.age >= limit and self._has_expired(batch):
                culprit = min(self.requester.awaited(batch.waiter), default=engine.node)
                self.requester.forget_guesses(batch.region)  # they may lead to a stopped node
                self._resume(batch, steps, RowError(Status.PAGE_TIMEOUT, culprit))

    def abandon(self, batch: Batch) -> None:
        """End the remote access of a dead thread, unless it can still store something."""
        if batch.operation.may_decline and self._has_expired(batch):
            self._resume(batch, self.waiting[batch][0], RowError(Status.CANCELLED, self._engine.node))

    def _has_expired(self, batch: Batch) -> bool:
        """A store must not take effect after its thread has moved on (ordering rule 73)."""
        return self._backend.clock() >= batch.expires
