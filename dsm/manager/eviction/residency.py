"""Keeps this node within its memory limit: reports to the budget what needs memory, and makes it wait.

While all regions together fit into the limit, no fault or effect passes through this file.  Otherwise the
regions are *gated*: a fault, prefetch or pin is served only after its sections have been opened.  C opens
them itself while the budget has room, so this file sees a fault only when the node must evict.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from dsm._native import SLAB_BYTES, lib
from dsm._native.paths import FastPaths
from dsm.base.settings import Settings
from dsm.base.units import show_bytes
from dsm.manager.eviction.allowance import Allowance
from dsm.manager.eviction.evictor import Evictor
from dsm.manager.eviction.memory_limit import MemoryLimit
from dsm.manager.eviction.sections import RegionSections
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.protocol.coherence.messages import Discard, Fill, Raise, ReadFrames, SendPages
from dsm.protocol.memory.eviction_policy import Demand, FaultCycles, SectionKey
from dsm.system.capacity import find_capacity
from dsm.system.loop import CallLater

#: Seconds between two ticks of the budget.
TICK_S = 0.02
#: A guess that is shorter than this uses little of its section, and opens none.
_SHORT_GUESS_BYTES = 16 << 10
#: An eighth of the limit, up to this size, is kept for message buffers.  Reads may borrow from it.
_MAX_RESERVE_BYTES = 32 << 20
#: A release waits this many ticks for a node that is above its limit.  It cannot fail, so it then continues.
_PAUSE_TICKS = 100
#: An error names this many of the largest pins.
_NAMED_PINS = 4
#: Huge pages double the memory that each pin keeps, which a node with a lower limit cannot afford.
_MIN_LIMIT_FOR_HUGE_PAGES = 1 << 30
#: Each scan's long windows open several sections ahead, which would crowd out the pages of a smaller node.
_MIN_LIMIT_FOR_LONG_WINDOWS = 1 << 30


def _usable(limit: int) -> int:
    return limit - min(limit // 8, _MAX_RESERVE_BYTES)


class ResidencyDriver:
    """Enforces the memory limit of one node.

    Parameters
    ----------
    pages
        This node's pages, before any region is added.
    settings
        The limit, and the time for which a thread waits for evictions in flight.
    paths
        The fast paths, which get an allowance.
    call_later
        Schedules a callback on the event loop.
    """

    def __init__(
        self, pages: PageDriver, settings: Settings, paths: FastPaths, call_later: CallLater
    ) -> None:
        self._pages = pages
        self.memory_limit = MemoryLimit(settings.memory_limit, find_capacity(), self._used)
        self._call_later = call_later
        timeout_s = settings.page_timeout
        timeout_ticks = None if timeout_s is None else int(-(-timeout_s // TICK_S))
        self.evictor = Evictor(pages, timeout_ticks, self._schedule)
        self._budget, self._gated = self.evictor.budget, self.evictor.gated
        self._counts = pages.updates.status.counts
        self._allowance = Allowance(paths, self._counts, self._charge_opened)
        #: The size of the update protocol's twins when the budget last heard of it.
        self._twin_bytes = 0
        self._regions: dict[int, RegionSections] = {}
        #: Sums over all regions: `RegionSections.potential`, locked bytes, and the number with replicas.
        self._potential = self._locked = self._replicated = 0
        self._wants_huge = settings.huge_pages
        self._cycles = FaultCycles()
        #: Sections that were not open when the manager used their frames.
        self._stale: set[SectionKey] = set()
        self._is_scheduled = self._is_ticking = False
        #: Number of ticks for which other nodes have been above their limits.
        self._overfull_ticks = 0
        self._observers: dict[type, Callable[[Any], None]] = {
            **dict.fromkeys((Raise, Fill, Discard), self._saw_range),
            ReadFrames: self._saw_runs,
            SendPages: lambda effect: self._saw_range(effect.message),  # reading a hole allocates it
        }
        pages.events.on_added.subscribe(partial(self._region_changed, exists=True))
        pages.events.on_dropping.subscribe(partial(self._region_changed, exists=False))
        pages.engine.limit_memory(self._has_room, self._gated)
        pages.limit_backup_batches(self.memory_limit.limit)
        self.memory_limit.on_change.subscribe(self._resize)
        self._resize()

    def _used(self) -> int:
        return self._overhead() + sum(it.resident_bytes for it in self._pages.frames.values())

    # -- gating ------------------------------------------------------------------------------------------

    def _resize(self) -> None:
        self._budget.resize(_usable(self.memory_limit.limit), _usable(self.memory_limit.target))
        self._reserve = self.memory_limit.limit - self._budget.limit
        self._review()

    def _region_changed(self, number: int, exists: bool) -> None:
        sections = RegionSections(self._pages, number) if exists else self._regions.pop(number)
        info, sign = sections.frames.region, 1 if exists else -1
        self._potential += sign * sections.potential
        self._replicated += sign * bool(info.options.replicas)
        self._locked -= sections.locked * info.options.page_size
        self.evictor.locking.discard(number)
        self.evictor.forget(number)
        self._review()
        if exists:
            self._regions[number] = sections
            lib.dsm_set_allowance(
                sections.tables.native,
                self._allowance.native,
                info.options.page_size,
                sections.frames.spill_fd,
            )
            if self._wants_huge:
                sections.allow_huge_pages(self.memory_limit.limit < _MIN_LIMIT_FOR_HUGE_PAGES)
            if self._pages.gate:
                self._gate(sections, is_new=True)

    def _review(self) -> None:
        """Gate all regions or none.  The margin avoids repeated changes near the limit."""
        pages, target = self._pages, self._budget.target
        if not pages.gate and (pages.spill or self._potential > target):
            pages.set_gate(self)
            for sections in self._regions.values():
                self._gate(sections, is_new=False)
        elif pages.gate and self._potential <= target * 3 // 4 and not self._needs_gate():
            pages.set_gate(None)
            for number, sections in self._regions.items():
                self.evictor.forget(number)
                sections.set_gate(False)
                self._note_size(sections, is_large=False)
        if pages.gate:
            self._schedule()

    def _needs_gate(self) -> bool:
        """Return whether opening a section involves work: reserving disk space, or restoring shed frames."""
        return bool(self._pages.spill) or any(frames.sheddings for frames in self._pages.frames.values())

    def _gate(self, sections: RegionSections, is_new: bool) -> None:
        self._gated[sections.number] = sections
        if not is_new:
            self._charge_existing(sections)
        sections.set_gate(True)
        self._note_size(sections, self.evictor.is_large(sections.number))

    def _note_size(self, sections: RegionSections, is_large: bool) -> None:
        number, has_fill = sections.number, bool(sections.frames.region.options.fill)
        self._pages.set_obstacle(number, "large fill", is_large and has_fill)
        self._pages.set_obstacle(
            number, "oversized", is_large and self.memory_limit.limit < _MIN_LIMIT_FOR_LONG_WINDOWS
        )

    def _charge_existing(self, sections: RegionSections) -> None:
        """Open the sections of a newly gated region that workers may have mapped, and measure the others."""
        has_frames = bool(sections.frames.resident_bytes)
        for key in sections.keys(0, sections.frames.region.pages):
            if sections.is_used(key[1]):
                self._budget.open([key])
            else:
                sections.tables.set_section(key[1], False)
                if has_frames:
                    self._stale.add(key)

    # -- the fast paths ----------------------------------------------------------------------------------

    def renew_allowance(self) -> None:
        """Let C use the free memory in the next wait (ordering rule 56)."""
        if not self._gated:
            return
        budget, new_twins = self._budget, self._counts.twin_bytes - self._twin_bytes
        if new_twins > 0:
            self._schedule()
        room = budget.target - budget.used - new_twins - len(self._stale) * SLAB_BYTES
        self._allowance.renew(-1 if budget.demands or budget.overfull else room, budget.batch_bytes)

    def _charge_opened(self, keys: list[SectionKey]) -> None:
        for region, index in keys:
            sections = self._gated[region]
            sections.frames.note_reserved(index * sections.pages)
        self._budget.open(keys)
        self._schedule()

    # -- what needs memory -------------------------------------------------------------------------------

    def fault(self, region: int, page: int, write: bool, waiter: int, ip: int, thread: int) -> None:
        """Pass a fault on to the engine once there is room for its section."""
        budget, worker = self._budget, waiter >> SLOT_BITS
        serve = partial(self._pages.fault, region, page, write, waiter, worker, ip)
        sections = self._gated.get(region)
        if sections is None or page >= sections.region.table.pages:
            serve()
            return
        key = region, page // sections.pages
        if key not in budget.opened:
            keys = self._cycles.sections((worker, thread), ip, key, page)
            keys = {each for each in keys if each[0] in self._gated}
            if page % sections.pages == 0 and (region, key[1] - 1) in budget.opened:
                serve = partial(self._open_ahead, sections, key[1], serve)
        elif budget.is_tight or budget.overfull:
            keys = {key, *budget.guarded((worker, thread), key)}
        else:
            serve()
            return
        demand = Demand(keys, serve, self._refuse, waiter, (worker, thread))
        if write:
            demand.receivers = sections.receivers(page)
        else:  # so that a program can still read and save its data when the cluster is full
            demand.slack = self._reserve
        budget.request(demand)
        self._schedule()

    def _open_ahead(self, sections: RegionSections, index: int, serve: Callable[[], None]) -> None:
        """Spare a scan the next faults on pages that this node has.  Read-ahead covers the others."""
        budget = self._budget
        if sections.number in self._gated and not budget.demands:
            count = budget.batch_bytes // sections.frames.page_size
            for key in sections.keys(index * sections.pages, count)[1:]:
                if not sections.region.table.state[key[1] * sections.pages] or not budget.try_open([key]):
                    break
        serve()

    def _has_room(self, region: int, page: int, count: int, write: bool) -> bool:
        sections, budget = self._gated.get(region), self._budget
        if sections is None:
            return True
        keys = sections.keys(page, count)
        if all(key in budget.opened for key in keys):
            return True
        self._schedule()
        if count * sections.frames.page_size < _SHORT_GUESS_BYTES:
            self._stale.update(keys)
            return budget.used <= budget.limit
        # Written pages become last copies, which a full cluster cannot evict to restore the reserve.
        return budget.try_open(keys, 0 if write and not self._pages.spill else self._reserve // 2)

    def may_lock(self, region: int, page: int, count: int) -> bool:
        """Keep the next pages of an eager heap in memory, unless that would leave too little for the rest."""
        sections = self._regions[region]
        nbytes = count * sections.frames.page_size
        if self._pages.gate:
            self._schedule()
            is_modest = self._locked + nbytes <= self._budget.limit // 2
            if not (is_modest and self._budget.try_open(sections.keys(page, count))):
                return False
        sections.count_locked(count)
        self.evictor.locking.add(region)
        self._locked += nbytes
        return True

    def portion(self, region: int, page: int, count: int) -> int:
        """Return how many pages of a range to fetch in one step."""
        sections, budget = self._gated.get(region), self._budget
        if sections is None:
            return count
        room = max(budget.batch_bytes, (budget.target - budget.used) // 2) // sections.frames.page_size
        return min(count, room - (page + room) % sections.pages)

    def admit(
        self, region: int, page: int, count: int, write: bool, waiter: int, then: Callable[[], None]
    ) -> None:
        """Call `then` once all these pages fit into memory, or fail the call of `waiter`."""
        sections, budget = self._gated.get(region), self._budget
        if sections is None:
            then()
            return
        nbytes = count * sections.frames.page_size
        extra = sections.twin_bytes(page, count) if write and nbytes <= budget.limit else 0
        if nbytes + extra > budget.limit:
            self._pages.waiters.refuse(
                waiter,
                f"they need {show_bytes(nbytes + extra)}, but {self._limit_text()} leaves only "
                f"{show_bytes(budget.limit)} for pages. Pin a part of the array at a time, or raise --memory",
            )
            return
        keys, receivers = sections.keys(page, count), sections.receivers(page) if write else 0
        budget.request(Demand(keys, then, self._refuse, waiter, extra=extra, receivers=receivers))
        self._schedule()

    def open_section(
        self, region: int, page: int, write: bool, then: Callable[[], None], refused: Callable[[str], None]
    ) -> None:
        """Open the section of a gated page for the manager's own access, or call ``refused(reason)``."""
        sections = self._gated[region]
        demand = Demand(sections.keys(page, 1), then, lambda it: refused(self._reason(it)))
        if write:
            demand.receivers = sections.receivers(page)
        else:
            demand.slack = self._reserve
        self._budget.request(demand)
        self._schedule()

    def withdraw(self, owns: Callable[[int], bool]) -> bool:
        """Drop the waits for memory that `owns` selects by their waiters; return whether there were any."""
        return self._budget.withdraw(owns)

    # -- what the manager itself stores ------------------------------------------------------------------

    def observe(self, effects: list[Any]) -> None:
        """Note which sections these effects fill or empty."""
        observers = self._observers
        for effect in effects:
            if observer := observers.get(type(effect)):
                observer(effect)

    def _saw_range(self, effect: Any) -> None:
        self._saw(effect.region, self.evictor.keys(effect.region, effect.page, effect.count))

    def _saw_runs(self, effect: Any) -> None:
        if sections := self._gated.get(effect.region):
            first, last = effect.runs[:, 0], np.sum(effect.runs, axis=1) - 1
            spans = set(
                zip((first // sections.pages).tolist(), (last // sections.pages).tolist(), strict=True)
            )
            self._saw(
                effect.region, [(effect.region, i) for low, high in spans for i in range(low, high + 1)]
            )

    def _saw(self, region: int, keys: list[SectionKey]) -> None:
        self._stale.update(key for key in keys if key not in self._budget.opened)
        if self._stale:
            self._schedule()

    def _overhead(self) -> int:
        pages = self._pages
        twins: int = self._counts.twin_bytes
        return twins + pages.backup_bytes + sum(link.unread for link in pages.links.values())

    # -- running the budget ------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_later(0, self._step)

    def _step(self) -> None:
        budget, is_gated = self._budget, self._pages.gate is not None
        self._is_scheduled = False
        for key in sorted(self._stale):
            if key[0] in self._gated:
                budget.changed(key)
        self._stale.clear()
        self.evictor.collect()
        self._twin_bytes = self._counts.twin_bytes
        budget.set_overhead(self._overhead() if is_gated else 0)
        budget.step()
        self._pace_releases()
        self.evictor.offers.warn_if_above(self.memory_limit.limit)
        # Backups grow without any effect, so they are polled.
        if not self._is_ticking and (
            budget.needs_ticks or (self._replicated and (is_gated or budget.overfull))
        ):
            self._is_ticking = True
            self._call_later(TICK_S, self._tick)

    def _pace_releases(self) -> None:
        """Hold back the backups of large releases while another node is making room."""
        if not self._budget.overfull:
            self._overfull_ticks = 0
        if backups := self._pages.backup_batches.updates:
            is_held = bool(self._replicated and self._budget.overfull) and self._overfull_ticks < _PAUSE_TICKS
            self._pages.run(partial(backups.hold, is_held))

    def _tick(self) -> None:
        self._overfull_ticks += 1
        self._is_ticking = False
        self._budget.tick()
        self._schedule()

    # -- errors ------------------------------------------------------------------------------------------

    def _limit_text(self) -> str:
        return f"node {self._pages.engine.node}'s memory limit of {show_bytes(self.memory_limit.limit)}"

    def _refuse(self, demand: Demand) -> None:
        self._pages.waiters.refuse(demand.waiter, self._reason(demand))

    def _reason(self, demand: Demand) -> str:
        pages, budget = self._pages, self._budget
        if demand.had_room:
            return self.evictor.disk_error
        if full := demand.receivers & budget.overfull:
            return (
                f"node {full.bit_length() - 1} must store the changes, but is above its memory limit. "
                "Raise --memory, or use --spill"
            )
        pins = sorted(
            (
                (run[1] * it.frames.page_size, it.number, *run)
                for it in self._gated.values()
                for run in it.pins()
            ),
            reverse=True,
        )
        causes, advice = [], "Raise --memory" if pages.spill else "Raise --memory, or use --spill"
        if pins:
            kept = {key for _, *run in pins for key in self.evictor.keys(*run)}
            names = [self._pin_text(*pin[1:]) for pin in pins[:_NAMED_PINS]]
            if len(pins) > _NAMED_PINS:
                names.append(f"{len(pins) - _NAMED_PINS} more")
            causes.append(f"pins keep {show_bytes(sum(map(self.evictor.size, kept)))} ({', '.join(names)})")
            is_registered = any(it.frames.registering_workers for it in self._gated.values())
            remedy = "Release pins, close registered pools" if is_registered else "Release pins"
            advice = f"{remedy}, {'or ' if pages.spill else ''}{advice.lower()}"
        if backups := pages.backup_bytes:
            causes.append(f"backups take {show_bytes(backups)}")
        if budget.batches:
            causes.append("eviction is waiting for a stopped worker or node (see `dsm status`)")
        elif rest := sum(nbytes for key, nbytes in budget.charges.items() if key not in budget.opened):
            causes.append(f"{show_bytes(rest)} of pages exist only here, and no other node has room for them")
        return f"{self._limit_text()} is reached: {'; '.join(causes) or 'all pages are in flight'}. {advice}"

    def _pin_text(self, region: int, page: int, count: int) -> str:
        options = self._pages.frames[region].region.options
        name = options.name or options.heap
        return f"pages {page} to {page + count - 1} of {repr(name[:40]) if name else f'region {region}'}"
