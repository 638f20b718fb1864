"""Tracks the regions from which a node is currently evicting pages.  Only these lose fast paths."""

from collections import Counter

from dsm.manager.pages.driver import PageDriver
from dsm.protocol.memory.eviction_policy import WORTHWHILE_BYTES

#: A region is calm after this many samples without evictions.  For a spilled region, the number doubles with
#: each relapse, because moving its slabs back into memory was then in vain.
_FEWEST_SAMPLES, _MOST_SAMPLES = 2, 64


class Pressure:
    """Sets and clears the obstacle "evicting"."""

    def __init__(self, pages: PageDriver) -> None:
        self._pages = pages
        #: The bytes that were evicted from each region since the last sample.
        self._evicted: Counter[int] = Counter()
        #: Region -> the samples that must still pass until it is calm.
        self._remaining: dict[int, int] = {}
        #: Region -> the value to which an eviction resets that count.
        self._patience: dict[int, int] = {}

    def __contains__(self, region: int) -> bool:
        return region in self._remaining

    def count(self, region: int, nbytes: int) -> None:
        """Record an eviction.  A few copies, such as the borders of a stencil, do not count as pressure."""
        self._evicted[region] += nbytes
        if self._evicted[region] >= WORTHWHILE_BYTES:
            self._remaining[region] = self._patience.get(region, _FEWEST_SAMPLES)
            self._pages.set_obstacle(region, "evicting", True)

    def sample(self) -> None:
        """End the pressure on the regions that have been calm for long enough."""
        self._evicted.clear()
        for region in list(self._remaining):
            self._remaining[region] -= 1
            if not self._remaining[region]:
                del self._remaining[region]
                if self._pages.frames[region].on_disk:
                    self._patience[region] = min(
                        2 * self._patience.get(region, _FEWEST_SAMPLES), _MOST_SAMPLES
                    )
                self._pages.set_obstacle(region, "evicting", False)

    def forget(self, region: int) -> None:
        """Forget a region that was destroyed or is no longer gated."""
        self._evicted.pop(region, None)
        self._patience.pop(region, None)
        if self._remaining.pop(region, None) and region in self._pages.frames:
            self._pages.set_obstacle(region, "evicting", False)
