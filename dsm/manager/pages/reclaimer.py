"""Returns the memory of discarded frames and destroyed regions to the system."""

import gc
import time

from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Discard
from dsm.protocol.coherence.page_table import sparse

#: The roles of a region refer to each other, so only a full garbage collection frees its tables.  One runs
#: when the destroyed regions have this many pages.  A pause of this many times its duration follows.
_GARBAGE_PAGES, _COLLECTION_PAUSE = 1 << 18, 20


class Reclaimer:
    """Collects unused memory until the driver can safely `free` it."""

    def __init__(self, engine: Engine, frames: dict[int, Frames]) -> None:
        self._engine = engine
        self._frames = frames
        #: Regions with enough discarded frames.
        self._due: set[int] = set()
        #: Region -> the parts that have yet to be searched for discarded frames.
        self._parts: dict[int, list[slice]] = {}
        self._garbage_pages = self._next_collection = 0
        #: Frames of destroyed regions whose memory has not been freed yet.
        self.closing: list[Frames] = []
        self.has_work = False

    @property
    def has_steps(self) -> bool:
        """True if `free` has left work for its next call."""
        return bool(self._parts) or any(frames.freeing for frames in self.closing)

    def discard(self, effect: Discard) -> None:
        """Count frames whose contents are obsolete."""
        if self._frames[effect.region].discard(effect.count):
            self._due.add(effect.region)
            self.has_work = True

    def close(self, frames: Frames) -> None:
        """Take the frames of a destroyed region."""
        self._garbage_pages += frames.region.pages
        self.closing.append(frames)
        self.has_work = True

    def free(self) -> None:
        """Free the next part; see `Frames.reclaim`.  No socket may be sending from frames."""
        for number in self._due - self._parts.keys():
            self._due.remove(number)
            if number in self._frames:
                self._parts[number] = sparse.parts(self._engine.regions[number].table.states)
        for number, parts in list(self._parts.items()):
            if number not in self._frames or not self._reclaim(number, parts):
                del self._parts[number]
        self.closing = [frames for frames in self.closing if not frames.close()]
        if self._garbage_pages >= _GARBAGE_PAGES and time.monotonic_ns() >= self._next_collection:
            self._collect()
        self.has_work = (
            bool(self.closing or self._parts or self._due) or self._garbage_pages >= _GARBAGE_PAGES
        )

    def _collect(self) -> None:
        began = time.thread_time_ns()
        gc.collect()
        self._garbage_pages = 0
        self._next_collection = time.monotonic_ns() + _COLLECTION_PAUSE * (time.thread_time_ns() - began)

    def _reclaim(self, number: int, parts: list[slice]) -> bool:
        """Search and remove some of a region's parts; return whether any are left."""
        frames, region, pages = self._frames[number], self._engine.regions[number], 0
        while parts and pages < sparse.PART_PAGES:
            part = parts.pop()
            page, count = part.start, part.stop - part.start
            frames.reclaim(region.table.unreachable(page, count), region.is_frugal, page)
            pages += count
        return bool(parts)
