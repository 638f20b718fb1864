"""Carries out the decisions of the budget: opens, closes and evicts sections."""

import itertools
import time
from collections.abc import Callable, Iterable
from functools import partial

import numpy as np

from dsm.errors import LimitError
from dsm.manager.events import countdown
from dsm.manager.eviction.offers import PageOffers
from dsm.manager.eviction.pressure import Pressure
from dsm.manager.eviction.sections import RegionSections
from dsm.manager.pages.driver import PageDriver
from dsm.protocol.coherence.messages import Evicted
from dsm.protocol.coherence.runs import runs_of
from dsm.protocol.memory.eviction_policy import Budget, EvictionCost, SectionBatch, SectionKey


class Evictor:
    """The `SectionStore` of a manager.

    Parameters
    ----------
    pages
        This node's pages.
    timeout_ticks
        See `Budget`.
    changed
        Schedules the budget's next step.
    """

    def __init__(self, pages: PageDriver, timeout_ticks: int | None, changed: Callable[[], None]) -> None:
        self._pages = pages
        self._changed = changed
        #: The regions under the budget's control: all of them, or none if everything fits.
        self.gated: dict[int, RegionSections] = {}
        #: The regions in which an eager heap has locked pages, or which a worker has registered.
        self.locking: set[int] = set()
        self.budget = Budget(self, 0, timeout_ticks)
        self.offers = PageOffers(pages, self.budget, self.keys, changed)
        self.pressure = Pressure(pages)
        #: The error from the last failed attempt to open a section.
        self.disk_error = ""
        self._tickets = itertools.count()
        #: Ticket -> the region of an eviction in the engine, and what follows it.
        self._evicting: dict[int, tuple[int, Callable[[], None]]] = {}
        #: Bytes evicted, evicted bytes that moved to other nodes, and bytes paged out to disk.
        self.evicted_bytes = self.moved_bytes = self.spilled_bytes = 0
        pages.handle_effects({Evicted: lambda effect: self._evicted(effect.ticket)})

    def keys(self, region: int, page: int, count: int) -> list[SectionKey]:
        """Return the sections that must be open before these pages can be used."""
        return self.gated[region].keys(page, count) if region in self.gated else []

    def forget(self, region: int) -> None:
        """Stop controlling a region."""
        if self.gated.pop(region, None):
            self.budget.forget(region)
            self.pressure.forget(region)
            for ticket in [ticket for ticket, (number, _) in self._evicting.items() if number == region]:
                self._evicted(ticket)
            self._changed()

    # -- queries -----------------------------------------------------------------------------------------

    def size(self, key: SectionKey) -> int:
        """Return the size of a section in bytes."""
        sections = self.gated[key[0]]
        return sections.run(key[1])[1] * sections.frames.page_size

    def measure(self, key: SectionKey, was_evicted: bool) -> tuple[int, EvictionCost]:
        """Return the charge for a closed section, and the cost of evicting it."""
        sections = self.gated[key[0]]
        nbytes, cost = sections.measure(key[1], was_evicted)
        freed = max(0, self.budget.charges.get(key, 0) - nbytes)
        if was_evicted:
            self.evicted_bytes += freed
            self.pressure.count(key[0], freed)
        elif sections.frames.is_on_disk(key[1] * sections.pages):
            self.spilled_bytes += freed
            if key[0] in self.pressure and self.is_large(key[0]):  # a smaller region should return to memory
                self.pressure.count(key[0], freed)
        return nbytes, cost

    def is_large(self, region: int) -> bool:
        """Return whether a region would not fit into this node even alone."""
        return self.gated[region].frames.region.size > self.budget.limit

    def pinned(self) -> set[SectionKey]:
        """Return the sections with pages that are pinned, or for which a thread is waiting."""
        numbers = self.locking.union(region.number for region in self._pages.engine.awaited_regions())
        regions = [self.gated[number] for number in numbers if number in self.gated]
        return {key for each in regions for run in each.pins() + each.awaited() for key in each.keys(*run)}

    def can_move(self, is_urgent: bool) -> bool:
        """Return whether another node may have room."""
        return self.offers.choose(is_urgent) is not None

    # -- actions -----------------------------------------------------------------------------------------

    def open(self, key: SectionKey) -> bool:
        """Let workers use a section; return False if the disk has no space for it."""
        try:
            self.gated[key[0]].open(key[1], is_calm=key[0] not in self.pressure)
        except LimitError as error:
            self.disk_error = str(error)
            return False
        return True

    def sample(self) -> None:
        """Advance `pressure`, and close the spilled sections of calm regions, so that they reopen in memory.

        A section stays on the disk if a thread needs it before it has closed, so this is done repeatedly.
        """
        self.pressure.sample()
        calm = {it for it, each in self.gated.items() if each.frames.on_disk and it not in self.pressure}
        if calm:
            self.budget.close([it for it in self.budget.opened if it[0] in calm and self._may_leave_disk(it)])

    def _may_leave_disk(self, key: SectionKey) -> bool:
        sections = self.gated[key[0]]
        return sections.frames.may_leave_disk(key[1] * sections.pages)

    def close(self, batch: SectionBatch) -> None:
        """Unmap sections from all workers (ordering rule 56)."""
        for region, index in batch.keys:
            self.gated[region].tables.set_section(index, False)
        runs = self._runs(batch.keys)
        done = countdown(len(runs), partial(self._finish, batch))
        for region, rows in runs.items():
            self._pages.unmap(region, np.array(rows, np.int64), done)

    def evict(self, batch: SectionBatch, is_urgent: bool) -> None:
        """Drop or offer the pages of closed sections, and free their frames."""
        self._pages.poll_applied()
        if batch.cost != EvictionCost.SOLE:
            self._drop(batch)
            return
        done = countdown(len(batch.keys), partial(self._drop, batch))

        def answered(key: SectionKey, nbytes: int, was_declined: bool) -> None:
            if was_declined:
                batch.declined.add(key)
            else:
                self.moved_bytes += nbytes
            done()

        for key in sorted(batch.keys):
            sections = self.gated[key[0]]
            runs = sections.movable(key[1])
            nbytes = sum(count for _, count in runs) * sections.frames.page_size
            self.offers.offer(key[0], runs, is_urgent, partial(answered, key, nbytes))

    def _drop(self, batch: SectionBatch) -> None:
        runs = [(region, *run) for region, rows in self._runs(batch.keys).items() for run in rows]
        done = countdown(len(runs), partial(self._finish, batch))
        for region, page, count in runs:
            ticket = next(self._tickets)
            self._evicting[ticket] = region, done
            self._pages.engine.evict(region, page, count, ticket, time.monotonic_ns())
            self._pages.perform()

    def _evicted(self, ticket: int) -> None:
        if ticket in self._evicting:
            self._evicting.pop(ticket)[1]()

    def _finish(self, batch: SectionBatch) -> None:
        batch.is_complete = True
        self._changed()

    def collect(self) -> None:
        """Free and report the complete batches.  No effect may be pending: it could still need the frames."""
        for batch in [batch for batch in self.budget.batches if batch.is_complete]:
            if batch.cost is not None:
                for region, rows in self._runs(batch.keys).items():
                    for run in rows:
                        self.gated[region].free(*run)
                if self._pages.spill:
                    for region, index in sorted(batch.keys):
                        self.spilled_bytes += self.gated[region].spill(index, self.is_large(region))
            self.budget.finished(batch)

    def _runs(self, keys: Iterable[SectionKey]) -> dict[int, list[tuple[int, int]]]:
        """Return the pages of sections by region, as ascending runs."""
        return {
            region: [
                self.gated[region].run(*run) for run in runs_of(np.array([i for _, i in group])).tolist()
            ]
            for region, group in itertools.groupby(sorted(keys), lambda key: key[0])
        }
