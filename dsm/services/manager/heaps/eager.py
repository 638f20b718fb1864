"""Allocates the memory of eager heaps before it is first used.

The system may take seconds to allocate and lock 1 GiB.  So each round of the loop allocates only a little,
and a page fault waits for at most one such step.
"""

import ctypes
import os
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from dsm.manager.storage.frames import Frames
from dsm.system.libc import libc
from dsm.system.log import logger
from dsm.system.loop import CallLater

#: Time budget of one step.  A step allocates pieces until it has used up this time.
STEP_NS: Final = 2_000_000
#: Size of a piece in bytes, or the region's page size if that is larger.
PIECE_BYTES: Final = 512 * 1024


@dataclass(eq=False)
class _Job:
    """A region whose memory is being allocated."""

    frames: Frames
    then: Callable[[int], None]
    at: int = 0
    locked: int = 0
    locks: bool = True

    @property
    def left(self) -> int:
        return self.frames.region.size - self.at


@dataclass(eq=False)
class Backing:
    """Allocates memory for whole regions.

    Parameters
    ----------
    frames
        Frames of all regions by number.
    claim
        ``claim(region, page, count)`` makes this node the owner of pages.
    call_later
        Schedules a callback on the event loop.
    may_lock
        ``may_lock(region, page, count)`` returns whether the memory limit allows keeping these pages.
    """

    frames: dict[int, Frames]
    claim: Callable[[int, int, int], None]
    call_later: CallLater
    may_lock: Callable[[int, int, int], bool]
    _jobs: deque[_Job] = field(default_factory=deque)

    @property
    def pending(self) -> int:
        """Number of bytes that are yet to be allocated."""
        return sum(job.left for job in self._jobs)

    def begin(self, region: int, then: Callable[[int], None]) -> None:
        """Allocate the memory of a region, make this node the owner of its pages, and lock them in memory if
        permitted.

        Parameters
        ----------
        region
            Number of the region.
        then
            Called once with the number of locked bytes, when all memory is allocated, the system refuses to
            allocate more, or the region is destroyed.
        """
        frames = self.frames.get(region)
        if frames is None:
            then(0)
            return
        frames.allow_allocating_ahead()
        self._jobs.append(_Job(frames, then))
        if len(self._jobs) == 1:
            self.call_later(0, self._step)

    def _step(self) -> None:
        """Allocate a few pieces of the first region in the queue, then requeue it if more remain."""
        job = self._jobs.popleft()
        end = time.monotonic_ns() + STEP_NS
        going = self._piece(job)
        while going and time.monotonic_ns() < end:
            going = self._piece(job)
        if going:
            self._jobs.append(job)
        if self._jobs:
            self.call_later(0, self._step)
        if not going:
            job.then(job.locked)

    def _piece(self, job: _Job) -> bool:
        """Allocate the next piece; return False after the last one."""
        frames = job.frames
        region = frames.region
        if self.frames.get(region.region) is not frames:
            job.locked = 0  # the region was destroyed
            return False
        size = region.options.page_size
        low, count = job.at, max(1, PIECE_BYTES // size)
        nbytes = min(count * size, job.left)
        if not self.may_lock(region.region, low // size, nbytes // size):
            return False
        try:
            for fd, start, end in frames.files(low, low + nbytes):
                os.posix_fallocate(fd, start, end - start)
        except OSError as error:  # the rest is allocated page by page, when it is used
            logger.warning(
                "region %d of heap %r: allocated only %d bytes in advance: %s",
                region.region,
                region.options.heap,
                low,
                error,
            )
            return False
        self.claim(region.region, low // size, nbytes // size)
        if job.locks:
            job.locks = not libc.mlock(frames.address + low, nbytes)
            if job.locks:
                job.locked += nbytes
            else:
                reason = os.strerror(ctypes.get_errno())
                logger.info("region %d: locked only %d bytes in memory: %s", region.region, low, reason)
        job.at += nbytes
        return job.left > 0
