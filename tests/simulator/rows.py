"""Nodes that call `take` and `add_at`, and access rows remotely, while the threads of a model move the pages.

The callers are imaginary threads, and each piece is the last word of a page.  An addition or store replaces
that word with a higher, unique number.  It must find the latest value there, happen exactly once if its call
reports it as served, and then be visible on the caller's node.  A store must not happen after its call has
ended.  The nodes' clocks differ, and often run so fast that stores expire.

Under release consistency, threads leave the last word alone.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from typing import Any

import numpy as np

from dsm.base.limits import REMOTE_EXPIRY_NS
from dsm.errors import Status
from dsm.protocol.coherence.messages import Acquired, Released, RowAnswer, RowRequest, Wake
from dsm.protocol.coherence.rows.base import (
    LOAD,
    PIECE,
    SERVED,
    STORE,
    TAKE,
    Batch,
    RowError,
    parse_operation,
)
from dsm.protocol.coherence.rows.service import RowService
from simulator.backup_batches import WriteHistory
from simulator.bounded import BoundedTruth
from simulator.cluster import Parts, SimulatedCluster
from simulator.node import NodeRegion, SimulatedNode
from simulator.release.node import ReleaseThread
from simulator.release.truth import PAGE_BYTES, ReleaseTruth
from simulator.thread import Thread
from simulator.truth import READ, WRITE
from simulator.worker import LEVEL
from simulator.world import Violation

_ADD = parse_operation("<u8 <u8")
_OPERATIONS = _ADD, _ADD, TAKE, STORE, STORE, LOAD


class Ledger:
    """The writes of all nodes."""

    def __init__(self) -> None:
        #: The unique value of a piece -> the sum that its addition has stored.
        self.sums: dict[int, int] = {}
        #: (region, page) -> the latest sum with its node, and the latest sum of a successful call.
        self.latest: dict[tuple[int, int], tuple[int, int]] = {}
        self.confirmed: dict[tuple[int, int], int] = {}
        #: The value of a piece whose store has ended -> the caller's node.
        self.ended: dict[int, RowNode] = {}
        #: The value of a piece whose store was cancelled -> the caller's host, and when its thread moves on.
        self.cancelled: dict[int, tuple[SimulatedHost, int]] = {}


def _words(batch: Batch) -> Any:
    return np.frombuffer(batch.data, np.int64)


class SimulatedHost:
    """The `RowBackend` of a node, and its callers."""

    ledger: Ledger

    def __init__(self, node: RowNode) -> None:
        self._node = node
        self.random = Random(f"rows {node.world.seed} {node.number}")
        self.service = RowService(node.engine, self)
        self._speed = Random(f"clocks {node.world.seed}").choice((1, 1000, 5000))
        self._boot = self.random.randrange(10**12)
        self._numbers = itertools.count(1 << 30)
        #: Waiter or ticket -> what to call with its effect.
        self.callbacks: dict[int, Callable[[Any], None]] = {}
        self._calls: dict[int, tuple[list[int], Any]] = {}

    def maybe_begin(self) -> None:
        """Sometimes start a call soon."""
        if len(self.service.waiting) < 2 and self.random.random() < 0.25:
            self._node.post((self.begin, self.random.choice(list(self._node.regions)[-2:])))

    def begin(self, region: int) -> None:
        """Start a call for random pages."""
        node, random, waiter = self._node, self.random, next(self._numbers)
        pages = random.choices(range(node.regions[region].pages), k=random.choice((1, 3, 10)))
        size = node.options[region].page_size
        pieces = np.array([(page * size, at, 8, 0) for at, page in enumerate(pages)], PIECE)
        words = np.array([node.world.fresh_value() for _ in pages])
        batch = Batch(region, random.choice(_OPERATIONS), pieces, words.data.cast("B"), waiter)
        self._calls[waiter] = pages, words
        self.service.call(batch)
        if random.random() < 0.2:
            node.post((self._abandon, batch))

    def _abandon(self, batch: Batch) -> None:
        if batch.is_over:
            return
        if batch.operation is STORE and batch.waiter % 2:  # the worker has closed its node, and is not dead
            moves_on = self.clock() + REMOTE_EXPIRY_NS
            self.ledger.cancelled |= dict.fromkeys(_words(batch).tolist(), (self, moves_on))
        self.service.abandon(batch)

    def asked(self, sender: int, request: RowRequest) -> None:
        """Start to serve a request."""
        self.service.serve(sender, request.number, request.time, self.batch_for(request))

    def batch_for(self, request: RowRequest) -> Batch:
        """Convert a request."""
        pieces = np.frombuffer(request.pieces, PIECE).copy()
        pieces["at"] = range(len(pieces))
        data = request.data or memoryview(bytearray(8 * len(pieces)))
        return Batch(
            request.region, parse_operation(request.operation), pieces, data, expires=request.deadline
        )

    # -- checks --------------------------------------------------------------------------------------------

    def access(self, batch: Batch, pieces: Any) -> None:
        node, writes = self._node, batch.operation.writes
        home = node.live(batch.region, batch)
        for offset, at, *_ in pieces.tolist():
            page = offset // node.options[batch.region].page_size
            if home.wanted[page] & LEVEL < (WRITE if writes else READ):
                raise Violation(f"node {node.number} serves p{page}, which its workers may not access")
            if batch.operation.may_decline and any(each.pins.get(page) for each in home.workers):
                raise Violation(f"node {node.number} serves p{page}, which is pinned")
            node.losses.tally[f"rows: {batch.operation.name}"] += 1
            if writes or not isinstance(home.truth, ReleaseTruth):
                self._check_latest(home, page)
            if writes:
                self._write(home, page, int(_words(batch)[at]))
            else:
                _words(batch)[at] = home.frames[page][-1]

    def _check_latest(self, home: NodeRegion, page: int) -> None:
        node, found = self._node, home.frames[page][-1]
        latest, adder = home.truth.pages[page][-1], node.number
        if isinstance(home.truth, ReleaseTruth):
            latest, adder = self.ledger.latest.get((home.number, page), (home.fill, adder))
        is_undone = node.losses.is_gone(adder) and found >= self.ledger.confirmed.get((home.number, page), 0)
        if found != latest and not is_undone and not node.losses.is_gone(node.number):
            raise Violation(f"node {node.number} finds {found} in r{home.number} p{page}, not {latest}")

    def _write(self, home: NodeRegion, page: int, value: int) -> None:
        node, frame, word = self._node, home.frames[page], home.words - 1
        if value in self.ledger.sums:
            raise Violation(f"node {node.number} writes {value} to p{page} again")
        if value in self.ledger.ended and node.number not in self.ledger.ended[value].closed:
            raise Violation(f"node {node.number} stores {value} after the end of its call")
        caller, moves_on = self.ledger.cancelled.get(value, (self, 0))
        if caller is not self and caller.clock() >= moves_on:
            raise Violation(f"node {node.number} stores {value} after its cancelled call has returned")
        old = frame[word]
        frame[word] = self.ledger.sums[value] = node.world.fresh_value()
        home.changed(page)
        if not node.losses.is_gone(node.number):
            self.ledger.latest[home.number, page] = frame[word], node.number
        if not isinstance(home.truth, ReleaseTruth):
            home.truth.stored(node.number, page, word, frame[word])
        if isinstance(node.losses, WriteHistory):
            node.losses.wrote(node.number, (home.number, page, word), old, frame[word], False)

    def wake(self, batch: Batch, error: RowError | None) -> None:
        node, (pages, words) = self._node, self._calls.pop(batch.waiter)
        if batch.operation is STORE:
            self.ledger.ended |= dict.fromkeys(words.tolist(), node)
        node.losses.tally[f"rows: {Status(error.status if error else 0).name}"] += 1
        if error and error.status == Status.PAGE_LOST and not node.losses.gone:
            raise Violation(f"node {node.number} has lost rows, but no node has died")
        if error or node.losses.is_gone(node.number):
            return
        home, writes = node.regions.get(batch.region), batch.operation.writes
        for page, word, route in zip(pages, words.tolist(), batch.routes.tolist(), strict=True):
            if route != SERVED and not batch.operation.may_decline:
                raise Violation(f"a call of node {node.number} has ended without serving {word}")
            if writes and (word in self.ledger.sums) != (route == SERVED):
                raise Violation(f"a call of node {node.number} reports the wrong route {route} for {word}")
            if route != SERVED:
                continue
            seen = self.ledger.sums[word] if writes else word
            if isinstance(node.losses, WriteHistory):
                node.losses.sees(node.number, seen)
            if isinstance(home.truth, BoundedTruth) and not node.losses.gone:
                home.truth.seen(node.number, page, home.words - 1, seen)
            elif isinstance(home.truth, ReleaseTruth) and writes:
                key = batch.region, page
                self.ledger.confirmed[key] = max(seen, self.ledger.confirmed.get(key, 0))
                is_readable = (home.truth.wanted_read[page] | home.truth.mapped_read[page]) >> node.number & 1
                if is_readable and home.frames[page][-1] < seen:
                    raise Violation(f"node {node.number} has a copy of p{page} without its own sum {seen}")

    # -- the rest of `RowBackend` --------------------------------------------------------------------------

    def clock(self) -> int:
        return self._boot + self._node.world.now * self._speed

    def is_cancelled(self, batch: Batch) -> bool:
        return int(_words(batch)[0]) in self.ledger.cancelled

    def pack(self, batch: Batch, pieces: Any) -> memoryview:
        return memoryview(_words(batch)[pieces["at"]].tobytes())

    def unpack(self, batch: Batch, pieces: Any, packed: memoryview) -> None:
        _words(batch)[pieces["at"]] = np.frombuffer(packed, np.int64)

    def has_memory(self, region: int, pieces: Any) -> bool:
        return self.random.random() < 0.95

    def admit(self, region: int, page: int, write: bool, then: Callable[..., None]) -> None:
        self._node.post((then, None))

    def _ticket(self, then: Callable[[Any], None]) -> int:
        self.callbacks[number := next(self._numbers)] = then
        return number

    def fetch(self, region: int, page: int, write: bool, then: Callable[..., None]) -> None:
        waiter = self._ticket(lambda it: then(RowError(it.status, it.peer) if it.status else None))
        self._node.engine.prefetch(region, page, 1, write, waiter, self._node.world.now)

    def run(self, step: Callable[[], None]) -> None:
        self._node.run(step)

    def is_settled(self) -> bool:
        return not (self._node.effects or self._node.engine.effects)

    def release(self, then: Callable[[], None]) -> None:
        node, ticket = self._node, self._ticket(lambda _: then())
        if node.engine.updates:
            node.release_memory(ticket)
        else:
            node.engine.fence.release(ticket, node.world.now)

    def acquire(self, time: Any, then: Callable[[], None]) -> None:
        self._node.engine.fence.acquire(self._ticket(lambda _: then()), time, self._node.world.now)

    def send(self, node: int, message: RowRequest | RowAnswer) -> bool:
        self._node.losses.tally["rows: redirected"] += isinstance(message, RowAnswer) and bool(message.routes)
        self._node.tell(node, message)
        return node not in self._node.closed


class RowNode(SimulatedNode):
    """A mixin for a node that often starts a call when one of its threads waits."""

    host_class = SimulatedHost

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        host = self.row_host = self.host_class(self)
        self.rows = host.service
        self.receivers |= {RowRequest: host.asked, RowAnswer: self.rows.requester.answered}
        for kind, field in (Wake, "waiter"), (Released, "ticket"), (Acquired, "ticket"):
            self._intercept(kind, field)

    def _intercept(self, kind: type, field: str) -> None:
        usual = self.actions.get(kind)

        def perform(effect: Any) -> None:
            self.row_host.callbacks.pop(getattr(effect, field), usual)(effect)
            self.collect()

        self.actions[kind] = perform

    def allocate(self, thread: Thread) -> int:
        self.row_host.maybe_begin()
        return super().allocate(thread)

    def _continue(self, _: Any) -> None:
        super()._continue(None)
        if self.rows.can_advance and (self._advance_rows, None) not in self.inbox:
            self.post((self._advance_rows, None))

    def _advance_rows(self, _: Any) -> None:
        self.rows.advance()

    def age(self, _: Any) -> None:
        super().age(None)
        self.rows.age()

    def lost(self, number: int) -> None:
        super().lost(number)
        self.rows.requester.node_lost(number)


class SparingThread(ReleaseThread):
    """A thread that does not access the last word of a page."""

    def _read(self, truth: ReleaseTruth, region: Any, page: int, word: range) -> None:
        super()._read(truth, region, page, range(word.start, min(word.stop, PAGE_BYTES - 1)))

    def _write(self, truth: ReleaseTruth, region: Any, page: int, word: range) -> int:
        return super()._write(truth, region, page, range(word.start, min(word.stop, PAGE_BYTES - 1)))


class RowCluster(SimulatedCluster):
    """A mixin for a cluster of `RowNode`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._ledger = Ledger()
        super().__init__(*arguments, **options)

    def _add_node(self, position: int) -> None:
        super()._add_node(position)
        self.nodes[position].row_host.ledger = self._ledger

    def check_clean(self, region: Any) -> None:
        """Do not compare the copies after a barrier, in which the callers take no part."""

    def unfinished(self, node: SimulatedNode) -> Iterator[tuple[int, str]]:
        yield from super().unfinished(node)
        if node.rows.waiting or node.rows.requester.asked:
            yield 0, f"rows: {node.rows.waiting}, {node.rows.requester.asked}"


def with_rows(cluster: type, parts: Parts) -> tuple[type, Parts]:
    """Add callers to the cluster and parts of a model."""
    node = type(f"Row{parts.node.__name__}", (RowNode, parts.node), {})
    thread = SparingThread if parts.thread is ReleaseThread else parts.thread
    return type(f"Row{cluster.__name__}", (RowCluster, cluster), {}), replace(parts, node=node, thread=thread)
