"""Carries out a worker's call: sends its pieces to their owners, in rounds of one request for each node.

A piece is in at most one request at a time, and moves on only if the answer shows that it was not served.  So
no value is added or stored twice.
"""

import itertools
from functools import partial

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_NODES, MAX_UNREAD_BYTES, REMOTE_EXPIRY_NS, REMOTE_STORE_NS
from dsm.errors import Status, WireError
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.rows.base import (
    DECLINED,
    FINAL,
    SERVED,
    STORE,
    Batch,
    Numbers,
    RowBackend,
    RowError,
    Steps,
    count_items,
    wait_for,
)
from dsm.protocol.coherence.rows.serving import RowServer, pages_of
from dsm.protocol.vector_time import covers, join

_INVALID, _EXCLUSIVE = int(State.INVALID), int(State.EXCLUSIVE)
#: The size of the unanswered requests to one node.  A link closes if its queue grows too long.
_MAX_UNANSWERED_BYTES = MAX_UNREAD_BYTES // 8
#: For remote access: enough for a stale guess, the directory, the owner, and some stores that expire.
_MAX_ROUNDS = 8
#: A sample of another node's clock is used for this long.  `REMOTE_EXPIRY_NS` allows a drift of 0.25 %.
_CLOCK_SAMPLE_NS = 10_000_000_000


class _Round(msgspec.Struct, eq=False):
    batch: Batch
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
    #: False for a load, if the link had already closed, or if the store had expired from the start.
    may_write: bool


class RowRequester:
    """The calls of this node's workers."""

    def __init__(self, engine: Engine, backend: RowBackend, server: RowServer) -> None:
        self._engine = engine
        self._backend = backend
        self._server = server
        self.asked: dict[int, _Asked] = {}
        self._last_number = 0
        #: By region, block and page: 1 + the node that last served the page or one of its block, or 0.
        self._guesses: dict[int, npt.NDArray[np.int16]] = {}
        #: Node -> its clock in its latest answer, and this node's clock when that answer arrived.
        self._clocks: dict[int, tuple[int, int]] = {}
        #: The pieces that other nodes have served for this one.
        self.pieces_served = 0

    def call(self, batch: Batch) -> Steps:
        """Serve or decline all pieces, in the thread's program order (ordering rule 74)."""
        if batch.operation.adds and self._server.region_of(batch).needs_releases:
            yield from wait_for(self._backend.release)
        batch.routes, is_guessed = self._first_routes(self._server.region_of(batch), batch)
        for rounds in itertools.count(1):
            yield from self._run_round(_Round(batch, is_guessed and rounds == 1))
            is_last = batch.operation.may_decline and rounds == _MAX_ROUNDS
            if is_last or not np.count_nonzero(batch.routes >= 0):
                break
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
        batch, routes, engine = this.batch, this.batch.routes, self._engine
        if not this.is_guessed:
            batch.pieces["is_final"] = is_final = routes >= FINAL
            routes -= is_final * FINAL
        shares, is_left = {}, routes >= 0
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
                yield from self._server.serve(batch, own)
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
        batch = this.batch
        if node in self._engine.dead:
            batch.routes[chosen] = self._engine.node
            return
        operation, pieces = batch.operation, batch.pieces.take(chosen)
        values = self._backend.pack(batch, pieces) if operation.writes else memoryview(b"")
        self._last_number = number = self._last_number + 1
        time, deadline = self._engine.fence.time, self._deadline(batch, node) if operation is STORE else 0
        request = RowRequest(number, batch.region, operation.name, pieces.tobytes(), time, deadline, values)
        may_write = self._backend.send(node, request) and (operation.adds or deadline > 0)
        self.asked[number] = _Asked(this, node, chosen, len(values) or count_items(pieces), may_write)
        this.unanswered += 1

    def _deadline(self, batch: Batch, node: int) -> int:
        """Return a time that the node's clock will reach before the batch expires (ordering rule 73)."""
        now = self._backend.clock()
        if self._backend.is_cancelled(batch):  # otherwise, the thread starts to await the expiry after `now`
            return 0
        batch.expires = now + REMOTE_EXPIRY_NS
        theirs, ours = self._clocks.get(node, (0, -_CLOCK_SAMPLE_NS))
        return theirs + now - ours + REMOTE_STORE_NS if now - ours < _CLOCK_SAMPLE_NS else 0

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
        self._clocks[node] = answer.clock, self._backend.clock()
        del self.asked[answer.number]
        this.unanswered -= 1

    def _take_results(self, asked: _Asked, answer: RowAnswer) -> None:
        batch, served, nbytes = asked.round.batch, asked.chosen, asked.data_bytes
        routes = np.frombuffer(answer.routes, np.int16)
        if len(routes):
            served = served[routes == SERVED]
            nbytes = count_items(batch.pieces.take(served))
            lowest = DECLINED if batch.operation.may_decline else SERVED
            if routes.min() < lowest or (routes[routes >= 0] % FINAL >= MAX_NODES).any():
                raise WireError(f"node {asked.node} sent invalid routes for rows")
        if answer.data.nbytes != (0 if batch.operation.writes else nbytes):
            raise WireError(f"node {asked.node} sent {answer.data.nbytes} bytes for {len(served)} rows")
        batch.time = join(batch.time, answer.time)
        if not batch.operation.writes:
            self._backend.unpack(batch, batch.pieces.take(served), answer.data)
        batch.routes[asked.chosen] = routes if len(routes) else SERVED
        self.pieces_served += len(served)
        if len(served):
            batch.age = self._engine.ages
        if not asked.round.is_guessed and (region := self._engine.regions.get(batch.region)):
            self._learn(region, pages_of(region, batch.pieces.take(served)), asked.node)

    def _drop_stale_copies(self, batch: Batch) -> Steps:
        """Keep the thread's next loads from returning older values than its call has seen."""
        if batch.time and not covers(self._engine.fence.time, batch.time):
            yield from wait_for(self._backend.acquire, batch.time)
        region = self._server.region_of(batch)
        if isinstance(region, BoundedRegion):
            pages = np.sort(pages_of(region, batch.pieces))
            yield partial(region.poll_requests, region.reads_of(pages))
            self._server.region_of(batch)
            done: list[bool] = []
            self._backend.run(partial(region.expire_now, pages, lambda: done.append(True)))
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
        """Find new routes for the requests to a dead node.  A write that it may have done fails."""
        self._guesses.clear()
        self._clocks.pop(node, None)
        for number in [number for number, asked in self.asked.items() if asked.node == node]:
            asked = self.asked.pop(number)
            asked.round.unanswered -= 1
            asked.round.batch.routes[asked.chosen] = self._engine.node
            if asked.may_write:
                asked.round.error = RowError(Status.PAGE_LOST, node)

    def forget_guesses(self, number: int) -> None:
        """Forget which nodes have served a region's pages."""
        self._guesses.pop(number, None)
