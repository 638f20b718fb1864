"""Carries out a worker's call: sends its pieces to their owners, in rounds of one request for each node.

A piece is in at most one request at a time, and moves on only if the answer shows that it was not served.  So
no value is added twice.
"""

from __future__ import annotations

from functools import partial

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_NODES, MAX_UNREAD_BYTES
from dsm.errors import Status, WireError
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release import intervals
from dsm.protocol.coherence.rows.base import (
    FINAL,
    SERVED,
    Batch,
    Numbers,
    RowBackend,
    RowError,
    Steps,
    wait_for,
)
from dsm.protocol.coherence.rows.serving import RowServer, pages_of
from dsm.protocol.vector_time import covers, join

_INVALID, _EXCLUSIVE = int(State.INVALID), int(State.EXCLUSIVE)
#: The size of the unanswered requests to one node.  A link closes if its queue grows too long.
_MAX_UNANSWERED_BYTES = MAX_UNREAD_BYTES // 8


class _Round(msgspec.Struct, eq=False):
    batch: Batch
    routes: Numbers
    #: True if all routes to other nodes are guesses, so none is final or worth learning.
    is_guessed: bool
    unanswered: int = 0
    error: RowError | None = None


class _Asked(msgspec.Struct):
    """A request in flight.  It can outlive its call."""

    round: _Round
    node: int
    #: Positions in the batch's pieces.
    chosen: Numbers
    data_bytes: int
    #: False if the link had already closed.
    is_sent: bool


class RowRequester:
    """The calls of this node's workers."""

    def __init__(self, engine: Engine, host: RowBackend, server: RowServer) -> None:
        self._engine = engine
        self._host = host
        self._server = server
        self.asked: dict[int, _Asked] = {}
        self._last_number = 0
        #: By region, block and page: 1 + the node that last served the page or one of its block, or 0.
        self._guesses: dict[int, npt.NDArray[np.int16]] = {}
        #: The pieces that other nodes have served for this one.
        self.pieces_served = 0

    def call(self, batch: Batch) -> Steps:
        """Serve all pieces, in program order with the thread's loads and stores (ordering rule 86)."""
        if batch.operation.adds and self._server.region_of(batch).needs_releases:
            yield from wait_for(self._host.release)
        routes, is_guessed = self._first_routes(self._server.region_of(batch), batch)
        yield from self._run_round(_Round(batch, routes, is_guessed))
        while np.count_nonzero(routes != SERVED):
            yield from self._run_round(_Round(batch, routes, False))
        yield from self._drop_stale_copies(batch)

    def _first_routes(self, region: AnyRegion, batch: Batch) -> tuple[Numbers, bool]:
        """Return the routes of a new batch, and `_Round.is_guessed`."""
        guesses = self._guesses.get(batch.region)
        if guesses is None:
            return self._server.routes(region, batch, batch.pieces), False
        pages = pages_of(region, batch.pieces)
        states = region.table.states.take(pages)
        routes = guesses.take(pages).astype(np.int64) * (states == _INVALID)
        if region.has_one_writer:
            routes[states == _EXCLUSIVE] = self._engine.node + 1
        (unknown,) = (routes == 0).nonzero()
        routes -= 1
        if len(unknown):
            routes[unknown] = self._server.routes(region, batch, batch.pieces.take(unknown))
        return routes, not len(unknown)

    def _learn(self, region: AnyRegion, pages: Numbers, node: int) -> None:
        if region.number not in self._guesses:
            width = region.placement.chunk_pages
            table = sparse.zeros((region.table.pages // width + 1) * width, np.int16)
            self._guesses[region.number] = table.reshape(-1, width)
        guesses = self._guesses[region.number]
        guesses[pages[guesses.take(pages) == 0] // guesses.shape[1]] = node + 1  # blocks that are new
        guesses.put(pages, node + 1)

    def _run_round(self, this: _Round) -> Steps:
        batch, routes, engine = this.batch, this.routes, self._engine
        if not this.is_guessed:
            batch.pieces["is_final"] = is_final = routes >= FINAL
            routes -= is_final * FINAL
        shares, is_left = {}, routes != SERVED
        while is_left[first := is_left.argmax()]:
            is_alike = routes == routes[first]
            shares[routes.item(first)] = is_alike.nonzero()[0]
            is_left ^= is_alike
        own = shares.pop(engine.node, None)
        for node, chosen in shares.items():
            if self.asked and not self._has_room(node):
                yield partial(self._has_room, node)
            self._ask(this, node, chosen)
        if own is not None:
            try:
                yield from self._server.serve(batch, own, routes)
            except RowError as error:
                if error.status == Status.PAGE_TIMEOUT:
                    raise
                this.error = error
        yield lambda: not this.unanswered
        if this.error:
            raise this.error

    def _has_room(self, node: int) -> bool:
        earlier = (each for each in self.asked.values() if each.node == node)
        return sum(each.data_bytes + 2 * each.chosen.nbytes for each in earlier) < _MAX_UNANSWERED_BYTES

    def _ask(self, this: _Round, node: int, chosen: Numbers) -> None:
        if node in self._engine.dead:
            this.routes[chosen] = self._engine.node
            return
        batch = this.batch
        operation, pieces = batch.operation, batch.pieces.take(chosen)
        values = self._host.pack(batch, pieces) if operation.adds else memoryview(b"")
        self._last_number = number = self._last_number + 1
        time = self._engine.fence.time
        request = RowRequest(number, batch.region, operation.types, pieces.tobytes(), time, values)
        data_bytes = len(values) or self._host.count_items(pieces)
        self.asked[number] = _Asked(this, node, chosen, data_bytes, self._host.send(node, request))
        this.unanswered += 1

    def answered(self, node: int, answer: RowAnswer) -> None:
        """Take the results of a request.  Raises `WireError` for an invalid answer."""
        asked = self.asked.get(answer.number)
        if asked is None or asked.node != node or len(answer.routes) not in (0, 2 * len(asked.chosen)):
            raise WireError(f"answer {answer.number} of node {node} matches no request for rows")
        this, batch = asked.round, asked.round.batch
        if answer.status:
            this.error = RowError(answer.status, answer.culprit, answer.reason)
        elif not batch.is_over:
            self._take_results(asked, answer)
        del self.asked[answer.number]
        this.unanswered -= 1

    def _take_results(self, asked: _Asked, answer: RowAnswer) -> None:
        batch, served, nbytes = asked.round.batch, asked.chosen, asked.data_bytes
        routes = np.frombuffer(answer.routes, np.int16)
        if len(routes):
            served = served[routes == SERVED]
            nbytes = self._host.count_items(batch.pieces.take(served))
            if routes.min() < SERVED or (routes[routes != SERVED] % FINAL >= MAX_NODES).any():
                raise WireError(f"node {asked.node} sent invalid routes for rows")
        if answer.data.nbytes != (0 if batch.operation.adds else nbytes):
            raise WireError(f"node {asked.node} sent {answer.data.nbytes} bytes for {len(served)} rows")
        if answer.time:
            self._engine.fence.log.learn(intervals.decode(memoryview(answer.notices)))
            batch.time = join(batch.time, answer.time)
        if not batch.operation.adds:
            self._host.unpack(batch, batch.pieces.take(served), answer.data)
        asked.round.routes[asked.chosen] = routes if len(routes) else SERVED
        self.pieces_served += len(served)
        if len(served):
            batch.age = self._engine.ages
        if not asked.round.is_guessed and (region := self._engine.regions.get(batch.region)):
            self._learn(region, pages_of(region, batch.pieces.take(served)), asked.node)

    def _drop_stale_copies(self, batch: Batch) -> Steps:
        """Keep the thread's next loads from returning older values than its call has seen."""
        if batch.time and not covers(self._engine.fence.time, batch.time):
            yield from wait_for(self._host.acquire, batch.time)
        region = self._server.region_of(batch)
        if isinstance(region, BoundedRegion):
            pages = np.sort(pages_of(region, batch.pieces))
            reads = region.requester.reads_of(pages)
            yield lambda: reads.isdisjoint(region.requester.requests)
            self._server.region_of(batch)
            done: list[bool] = []
            self._host.run(partial(region.expire_now, pages, lambda: done.append(True)))
            yield lambda: done or batch.region not in self._engine.regions

    def awaited(self, waiter: int | None) -> tuple[int, ...]:
        """Return the nodes whose answers a thread is waiting for."""
        asked = (each for each in self.asked.values() if not each.round.batch.is_over)
        return tuple(sorted({each.node for each in asked if each.round.batch.waiter == waiter}))

    def has_late_additions(self) -> bool:
        """Return whether another node may still add values for a call that has failed."""
        batches = (each.round.batch for each in self.asked.values())
        return any(batch.is_over and batch.operation.adds for batch in batches)

    def node_lost(self, node: int) -> None:
        """Find new routes for the requests to a dead node.  An addition that it may have received fails."""
        self._guesses.clear()
        for number in [number for number, asked in self.asked.items() if asked.node == node]:
            asked = self.asked.pop(number)
            asked.round.unanswered -= 1
            asked.round.routes[asked.chosen] = self._engine.node
            if asked.is_sent and asked.round.batch.operation.adds:
                asked.round.error = RowError(Status.PAGE_LOST, node)

    def forget_guesses(self, number: int) -> None:
        """Forget which nodes have served a region's pages."""
        self._guesses.pop(number, None)
