"""Serves the pieces whose pages this node owns, and finds the routes of the others.

Only the manager of a page's owner adds to it, so additions need no lock.  It acts like one of its own
workers: it gets access from the engine, and releases its writes if the region needs that.  So twins,
backups and invalidations need no special cases (ordering rule 52).

For remote access, the manager declines a piece instead of asking the engine for anything (ordering rule 72).
"""

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from dsm.base.limits import MAX_NODES
from dsm.errors import Status
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.rows.base import (
    DECLINED,
    FINAL,
    SERVED,
    Batch,
    Flags,
    Numbers,
    Pieces,
    RowBackend,
    RowError,
    Steps,
    wait_for,
)
from dsm.protocol.coherence.runs import runs_of
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.updates.region import UpdateRegion

_INVALID, _SHARED, _EXCLUSIVE = int(State.INVALID), int(State.SHARED), int(State.EXCLUSIVE)
_IS_READABLE = np.array([state in READABLE for state in State])
#: One step requests at most this much, because a manager that stays busy for too long is declared dead.
_PORTION_BYTES = 2 << 20


def pages_of(region: AnyRegion, pieces: Pieces) -> Numbers:
    """Return the page of each piece."""
    pages: Numbers = pieces["offset"] >> (region.page_size.bit_length() - 1)
    return pages


def _needs_write(region: AnyRegion, batch: Batch) -> bool:
    """A load needs write access too if copies can be stale."""
    return batch.operation.writes or region.pins_for_writing


def _stays(region: AnyRegion, batch: Batch, pieces: Pieces, pages: Numbers) -> Flags:
    """Return the pieces that this node must not pass on to the directory or the owner."""
    states, is_final = region.table.states.take(pages), pieces["is_final"] != 0
    if batch.operation.may_decline:  # no other node has a better copy than a valid one
        return np.asarray((states != _INVALID) | is_final)
    if isinstance(region, UpdateRegion):  # any subscriber serves loads, but only the owner adds
        is_absent = states == _INVALID  # an owner without a copy has the page in a backup
        can_serve = region.owned(pages) if batch.operation.adds else ~is_absent
        return np.asarray(can_serve | (is_absent & is_final))
    has_access = states == _EXCLUSIVE if _needs_write(region, batch) else _IS_READABLE.take(states)
    return np.asarray(has_access | is_final)


class RowServer:
    """Serves the batches of this node's workers and of other nodes."""

    def __init__(self, engine: Engine, backend: RowBackend) -> None:
        self._engine = engine
        self._backend = backend

    def region_of(self, batch: Batch) -> AnyRegion:
        """Return the region of a batch.  It can be destroyed between any two steps."""
        region = self._engine.regions.get(batch.region)
        if region is None:
            raise RowError(Status.CLOSED, self._engine.node)
        return region

    def accepts(self, batch: Batch) -> bool:
        """Return False for remote access to a region that needs backups or expiry."""
        if not batch.operation.may_decline:
            return True
        return type(self._engine.regions.get(batch.region)) in (SequentialRegion, UpdateRegion)

    # -- routes --------------------------------------------------------------------------------------------

    def routes(self, region: AnyRegion, batch: Batch, pieces: Pieces) -> Numbers:
        """Return the node that should serve each piece, as far as the page table shows."""
        here, dead = self._engine.node, self._engine.dead
        pages, is_own = pages_of(region, pieces), batch.waiter is not None
        if region.withholds_requests:
            return np.full(len(pages), here)
        nodes = region.placement.directories(pages)
        stays = _stays(region, batch, pieces, pages)
        if is_own and region.pins and region.has_one_writer:  # the owner would wait for this node's pin
            stays |= region.pinned(pages)
        (listed,) = ((nodes == here) & ~stays).nonzero()  # in this node's directory
        owners = region.table.owners.take(pages.take(listed)) - 1  # unsigned, so "untouched" wraps around
        # The engine creates untouched pages, and reports lost ones.
        nodes[listed] = np.where((owners < MAX_NODES) & (owners != here), owners + FINAL, here)
        if dead:
            is_orphan = np.isin(nodes % FINAL, list(dead)) & ~stays
            if batch.operation.adds and not region.has_one_writer and is_orphan.any():  # its owner is unknown
                raise RowError(Status.PAGE_LOST, int(nodes[is_orphan][0] % FINAL))
            stays |= is_orphan
        nodes[stays] = here
        return nodes

    # -- serving -------------------------------------------------------------------------------------------

    def serve(self, batch: Batch, chosen: Numbers) -> Steps:
        """Serve the `chosen` pieces, as far as they belong here, and set their routes."""
        if len(left := self._serve_ready(batch, chosen)):
            batch.routes[left] = self._engine.node
            left = self._reroute(batch, left)
        if batch.operation.may_decline:
            batch.routes[left] = DECLINED
        elif len(left):
            for portion in self._portions(batch, left):
                while len(portion := self._reroute(batch, portion)):
                    yield from self._obtain(batch, portion)
        if batch.releases:
            yield lambda: not batch.releases

    def _reroute(self, batch: Batch, chosen: Numbers) -> Numbers:
        """Update the routes of unserved pieces, and return those that stay here."""
        chosen = chosen[batch.routes[chosen] != SERVED]
        batch.routes[chosen] = self.routes(self.region_of(batch), batch, batch.pieces.take(chosen))
        staying: Numbers = chosen[batch.routes[chosen] == self._engine.node]
        return staying

    def _portions(self, batch: Batch, chosen: Numbers) -> Iterator[Numbers]:
        """Sort pieces by page, and split them.  With a memory limit, each portion is within one section."""
        region = self.region_of(batch)
        pages = pages_of(region, batch.pieces.take(chosen))
        order = pages.argsort(kind="stable")  # additions to one item must keep their order
        if self._engine.is_gated(batch.region):
            keys = pages[order] // region.placement.chunk_pages
        else:
            keys = np.cumsum(np.diff(pages[order], prepend=-1) > 0) * region.page_size // _PORTION_BYTES
        return iter(np.split(chosen[order], np.flatnonzero(np.diff(keys)) + 1))

    def _obtain(self, batch: Batch, portion: Numbers) -> Steps:
        """Request access to the pages of a portion, and serve the pieces that get it."""
        backend, region = self._backend, self.region_of(batch)
        write, pages = _needs_write(region, batch), pages_of(region, batch.pieces.take(portion))
        is_replaced = partial(self._is_replaced, region)
        yield lambda: is_replaced() or not np.any(self._blocked(region, batch, pages))
        if self._engine.is_gated(batch.region):
            yield from wait_for(backend.admit, batch.region, pages.item(-1), write)
        if is_replaced() or len(self._reroute(batch, portion)) < len(portion):
            return
        backend.run(partial(region.waits.ask_runs, runs_of(pages[np.diff(pages, prepend=-1) > 0]), write))
        if not backend.is_settled():
            yield backend.is_settled
        left = self._reroute(batch, self._serve_ready(batch, portion))
        if len(left) and not is_replaced():
            yield from wait_for(self._fetch_last, region, batch, left)
            self._serve_ready(batch, left[batch.routes[left] != SERVED])

    def _fetch_last(
        self, region: AnyRegion, batch: Batch, portion: Numbers, then: Callable[[RowError | None], None]
    ) -> None:
        """Wait for a portion's last page.  Serve it as it arrives, before another writer can take it away."""
        pages = pages_of(region, batch.pieces.take(portion))
        chosen = portion[pages == pages[-1]]

        def arrived(error: RowError | None) -> None:
            if not (error or batch.is_over or self._is_replaced(region)) and region.has_one_writer:
                pieces = batch.pieces.take(chosen)
                is_blocked = np.any(self._blocked(region, batch, pages[-1:]))
                if not is_blocked and np.all(self._backend.has_memory(batch.region, pieces)):
                    batch.routes[chosen] = SERVED
                    self._access(region, batch, pieces)
            then(error)

        self._backend.fetch(batch.region, pages.item(-1), _needs_write(region, batch), arrived)

    def _is_replaced(self, region: AnyRegion) -> bool:
        return self._engine.regions.get(region.number) is not region

    def _blocked(self, region: AnyRegion, batch: Batch, pages: Numbers) -> Flags | bool:
        """Return which pages must wait, whatever their state."""
        if region.withholds_requests:
            return True
        if region.pins and batch.operation.may_decline:
            return region.pinned(pages)
        if isinstance(region, UpdateRegion):  # after a death, the former owner may still have unreleased sums
            return bool(batch.operation.adds and self._engine.dead) and region.is_being_reset(pages)
        if region.pins and batch.waiter is None and (batch.operation.adds or not region.pins_for_writing):
            return region.pinned(pages, write=not batch.operation.adds)
        return False

    def _permitted(self, region: AnyRegion, batch: Batch, pages: Numbers) -> Flags:
        """Return which pages this node may serve in their current states (ordering rules 52 and 72)."""
        if batch.operation.may_decline and isinstance(region, UpdateRegion):
            return region.private(pages)  # a copy would miss a remote store
        if batch.operation.writes:
            permitted = region.writable(pages)
        elif region.pins_for_writing:
            permitted = region.table.states.take(pages) == _EXCLUSIVE
        else:
            permitted = _IS_READABLE.take(region.table.states.take(pages))
        if isinstance(region, UpdateRegion) and batch.operation.adds:
            permitted &= region.owned(pages)
        return permitted

    def _serve_ready(self, batch: Batch, chosen: Numbers) -> Numbers:
        """Serve the pieces that need not wait, and return the others."""
        region, pieces = self.region_of(batch), batch.pieces.take(chosen)
        pages = pages_of(region, pieces)
        is_ready = self._permitted(region, batch, pages)
        if (blocked := self._blocked(region, batch, pages)) is not False:
            is_ready &= np.logical_not(blocked)
        if (has_memory := self._backend.has_memory(batch.region, pieces)) is not True:
            is_ready &= has_memory
        left = chosen[:0]
        if np.count_nonzero(is_ready) < len(chosen):
            left, chosen, pieces = chosen[~is_ready], chosen[is_ready], pieces.compress(is_ready)
        if len(chosen):
            batch.routes[chosen] = SERVED
            self._access(region, batch, pieces)
        return left

    def _access(self, region: AnyRegion, batch: Batch, pieces: Pieces) -> None:
        self._backend.access(batch, pieces)
        batch.age = self._engine.ages
        fence = self._engine.fence
        if batch.operation.adds and region.number in fence.checked:
            self._release(batch, fence.note_additions(region.number, pages_of(region, pieces)))
        elif isinstance(region, UpdateRegion):
            if batch.operation.adds and (
                region.tracks_changes or not region.private(pages_of(region, pieces)).all()
            ):
                self._release(batch, lambda: None)
        elif region.needs_releases and batch.waiter is None:  # ordering rule 27
            self._release(batch, lambda: None)

    def _release(self, batch: Batch, then: Callable[[], None]) -> None:
        def released() -> None:
            batch.releases -= 1
            self._backend.run(then)

        batch.releases += 1
        self._backend.release(released)
