"""Returns the memory of discarded frames and destroyed regions to the system."""

from __future__ import annotations

from dsm.manager.pages.direct_copy import FrameLoans
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Discard


class Reclaimer:
    """Collects unused memory until the driver can safely `free` it."""

    def __init__(self, engine: Engine, frames: dict[int, Frames], loans: FrameLoans) -> None:
        self._engine = engine
        self._frames = frames
        self._loans = loans
        #: Regions with enough discarded frames.
        self._due: set[int] = set()
        #: Frames of destroyed regions whose memory has not been freed yet.
        self.closing: list[Frames] = []
        self.has_work = False

    def discard(self, effect: Discard) -> None:
        """Count frames whose contents are obsolete."""
        if self._frames[effect.region].discard(effect.count):
            self._due.add(effect.region)
            self.has_work = True

    def close(self, frames: Frames) -> None:
        """Take the frames of a destroyed region."""
        self.closing.append(frames)
        self.has_work = True

    def free(self, frees_all: bool) -> None:
        """Free the next part; see `Frames.reclaim`.  No socket may be sending from frames."""
        for number in self._due:
            if frames := self._frames.get(number):
                self._loans.recall(frames, 0, frames.region.pages)
                frames.reclaim(self._engine.regions[number].table.unreachable(), frees_all)
        self._due.clear()
        self.closing = [frames for frames in self.closing if not frames.close()]
        self.has_work = bool(self.closing)
