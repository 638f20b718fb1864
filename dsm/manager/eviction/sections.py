"""The sections of one region on this node: which pages they contain, what they hold, and how to free them."""

import contextlib
import re
import time
from collections.abc import Iterator

import numpy as np

from dsm._native import SLAB_BYTES, lib
from dsm.manager.pages.driver import PageDriver
from dsm.manager.storage.huge_pages import can_collapse
from dsm.protocol.coherence.engine import AnyRegion
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import PENDING, State
from dsm.protocol.coherence.runs import runs_of
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.memory.eviction_policy import EvictionCost, SectionKey

#: The size of a section, unless a page is larger.  With a spill file or huge pages, a section is a slab.
SECTION_BYTES = 1 << 20
#: Smaller regions have too few slabs to gain from huge pages.
_MIN_HUGE_REGION_BYTES = 16 << 20

_INVALID, _SHARED = int(State.INVALID), int(State.SHARED)
_DORMANT = bytes([State.DORMANT])
_PENDING = bytes(PENDING)
_INVALID_RUN = re.compile(rb"\x00+")


class RegionSections:
    """The sections of the region `number`, which `driver` manages."""

    def __init__(self, driver: PageDriver, number: int) -> None:
        self._driver = driver
        self.number = number
        self.frames = frames = driver.frames[number]
        self.tables = driver.access.tables[number]
        #: Number of pages in a section.
        self.pages = max(1, max(SECTION_BYTES, SLAB_BYTES * frames.can_spill) // frames.page_size)
        options = frames.region.options
        #: Upper bound for the memory of frames, twins, and backups with their pending changes.
        self.potential = frames.region.size * (
            1 + (options.consistency == "release") + 2 * bool(options.replicas)
        )
        #: Number of pages at the start that an eager heap keeps in memory.
        self.locked = 0
        self._can_shed = frames.source is not None and not frames.can_spill

    def count_locked(self, pages: int) -> None:
        """Count pages that an eager heap locks in memory."""
        self.locked += pages

    @property
    def region(self) -> AnyRegion:
        """The engine's region."""
        return self._driver.engine.regions[self.number]

    def allow_huge_pages(self, is_limit_small: bool) -> None:
        """Let scans ask for huge pages if the region is suitable.  It must not have been gated yet."""
        frames = self.frames
        if frames.live or frames.on_disk or frames.region.size < _MIN_HUGE_REGION_BYTES or not can_collapse():
            return
        if frames.source or is_limit_small:
            self._driver.set_obstacle(self.number, "loaded" if frames.source else "small limit", True)
            return
        self.pages = SLAB_BYTES // frames.page_size  # only a closed slab can be split
        frames.allow_huge_pages()
        lib.dsm_allow_huge(self.tables.native)

    def keys(self, page: int, count: int) -> list[SectionKey]:
        """Return the sections that contain these pages."""
        end = min(page + count, self.region.table.pages)
        indices = range(page // self.pages, (end - 1) // self.pages + 1) if page < end else ()
        return [(self.number, index) for index in indices]

    def run(self, index: int, count: int = 1) -> tuple[int, int]:
        """Return the pages of consecutive sections as (page, count)."""
        page = index * self.pages
        return page, min(count * self.pages, self.region.table.pages - page)

    def pins(self) -> list[tuple[int, int]]:
        """Return the pinned, locked and registered ranges as (page, count)."""
        if self.frames.registering_workers:
            return [(0, self.frames.region.pages)]
        runs = [(page, end - page) for page, end, _ in self.region.pins]
        return [*runs, (0, self.locked)] if self.locked else runs

    def awaited(self) -> list[tuple[int, int]]:
        """Return the ranges for which a fault, prefetch, pin or rehoming is waiting."""
        return self.region.waits.awaited_runs()

    def twin_bytes(self, page: int, count: int) -> int:
        """Estimate how much memory the twins need if these pages become writable."""
        if not isinstance(self.region, UpdateRegion):
            return 0
        states = self.region.table.states[page : page + count]  # those yet to arrive may be shared too
        return int(np.count_nonzero(states != State.EXCLUSIVE)) * self.frames.page_size

    def receivers(self, page: int) -> int:
        """Return one bit for each node that may have to store this node's writes to a page."""
        if self.frames.region.options.replicas:
            return -1
        region = self.region
        return sum(1 << node for node in region.receivers(page)) if isinstance(region, UpdateRegion) else 0

    def _has_twins(self, page: int, count: int) -> bool:
        return isinstance(region := self.region, UpdateRegion) and region.has_twins(page, count)

    def set_gate(self, is_on: bool) -> None:
        """Make faults in closed sections wait for the budget, or let all pass."""
        self.tables.set_gate(self.pages if is_on else 0)
        self._driver.describe_to_c(self.number)

    def is_used(self, index: int) -> bool:
        """Return whether a worker may have access to any page of a section, or is about to get it."""
        return bool(self.region.table.unreachable(*self.run(index)).any())

    def open(self, index: int, is_calm: bool) -> None:
        """Let workers use a section.  If the region `is_calm`, bring the section back from the disk.

        Raises
        ------
        LimitError
            The disk is full.
        """
        frames, (page, count) = self.frames, self.run(index)
        if is_calm and frames.on_disk:
            frames.move_to_memory(page)
            self._driver.set_obstacle(self.number, "spilled", frames.on_disk)
        frames.reserve(page, count)
        frames.restore(page, count)
        if frames.can_spill:
            lib.dsm_set_on_disk(self.tables.native, index, frames.is_on_disk(page))
        self.tables.set_section(index, not frames.failed)

    def measure(self, index: int, was_evicted: bool) -> tuple[int, EvictionCost]:
        """Return the charge for a section that no worker has mapped, and the cost of evicting it."""
        frames, size = self.frames, self.frames.page_size
        page, count = self.run(index)
        states = bytes(self.region.table.state[page : page + count]).replace(_DORMANT, bytes([_SHARED]))
        if isinstance(region := self.region, UpdateRegion) and region.tracks_changes:
            is_private = region.private(slice(page, page + count))  # such a page can be read-only
            states = np.where(is_private, np.uint8(State.EXCLUSIVE), np.frombuffer(states, "u1")).tobytes()
        valid = (count - states.count(_INVALID)) * size
        if frames.sheddings:
            is_shed = frames.is_shed[page : page + count]
            valid -= int(np.count_nonzero(self.region.table.states[page : page + count][is_shed])) * size
        is_dirty = self._has_twins(page, count)
        frames.page_out(page, count)
        on_disk = frames.is_on_disk(page)
        if not (is_dirty or on_disk or self._can_shed):  # a scan need not ask the kernel
            if not was_evicted and states.count(_SHARED) == count:
                return valid, EvictionCost.CLEAN
            if was_evicted and not valid and not frames.live:
                return 0, EvictionCost.CLEAN
        held = frames.resident(page, count)
        if not on_disk:
            held += (count - len(states.translate(None, _PENDING))) * size
        elif not was_evicted:  # dropping copies saves writing them to the disk
            held = max(held, states.count(_SHARED) * size)
        if is_dirty or (frames.allocates_ahead and not on_disk):
            held = max(held, valid)
        held = min(held, count * size)
        if is_dirty or (frames.can_spill and not on_disk):
            return held, EvictionCost.DIRTY
        if self._can_shed:
            return held, EvictionCost.CLEAN
        return held, EvictionCost.CLEAN if _SHARED in states or held > valid else EvictionCost.SOLE

    def movable(self, index: int) -> list[tuple[int, int]]:
        """Return the runs to offer to another node.  Sending untouched frames would only allocate them."""
        runs = self._driver.engine.sole_runs(self.number, *self.run(index), time.monotonic_ns())
        return runs if self.frames.allocates_ahead else [part for run in runs for part in self._filled(*run)]

    def _filled(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the parts of a run of which at least half is in memory."""
        held, half = self.frames.resident(page, count), count // 2
        if not held:
            return []
        if not half or 2 * held >= count * self.frames.page_size:
            return [(page, count)]
        return self._filled(page, half) + self._filled(page + half, count - half)

    def free(self, page: int, count: int) -> None:
        """Free the obsolete frames of whole sections, and those that a loaded file can provide again."""
        frames = self.frames
        runs = [run.span() for run in _INVALID_RUN.finditer(self.region.table.unreachable(page, count).data)]
        if not runs and not self._can_shed:
            return
        self._detach_sends(page, count)
        for low, high in runs:
            frames.free(page + low, high - low)
        for _, index in self.keys(page, count):
            if self._can_shed:
                self._shed(*self.run(index))
            elif frames.may_be_huge(index * self.pages) and not frames.can_spill:
                self._split(*self.run(index))

    def _detach_sends(self, page: int, count: int) -> None:
        """End all sends that refer to some frames (ordering rule 6)."""
        frames = self.frames
        for link in self._driver.links.values():
            if link.sending:
                link.copy_queued(frames.mapped(page, count))

    def spill(self, index: int, is_large: bool) -> int:
        """Move a closed section to the disk if possible, and return the memory that this frees.

        If the region `is_large`, its new sections go to the disk even if this one is empty.
        """
        frames, (page, count), table = self.frames, self.run(index), self.region.table
        held = 0 if frames.is_on_disk(page) else frames.resident(page, count)
        with contextlib.suppress(OSError):  # the section stays in memory
            if (held or is_large) and not frames.on_disk:
                self._detach_sends(0, table.pages)
                frames.start_spilling(self._pending_pages())
                self._driver.set_obstacle(self.number, "spilled", True)
            is_idle = len(bytes(table.state[page : page + count]).translate(None, _PENDING)) == count
            if frames.on_disk and not frames.is_on_disk(page) and is_idle:
                self._detach_sends(page, count)
                frames.move_to_disk(page)
                return held
        return 0

    def _pending_pages(self) -> Iterator[int]:
        """Yield the requested pages.  A link may already be writing them to the memory file."""
        states = self.region.table.states
        for part in sparse.parts(states):
            yield from (part.start + np.flatnonzero(np.isin(states[part], list(PENDING)))).tolist()

    def _split(self, page: int, count: int) -> None:
        is_kept = self.region.table.unreachable(page, count) != _INVALID
        if not is_kept.all():
            self.frames.split(page, is_kept)

    def _shed(self, page: int, count: int) -> None:
        if self._has_twins(page, count):
            return
        states = self.region.table.states[page : page + count]
        held = ((states == _SHARED) | (states == State.EXCLUSIVE)) & ~self.frames.is_shed[page : page + count]
        for run in runs_of(page + np.flatnonzero(held)).tolist():
            self.frames.shed(*run)
        if self.frames.sheddings:
            self._driver.set_obstacle(self.number, "shed", True)  # C would send shed frames as zeros
