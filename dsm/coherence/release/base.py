"""The part of a region that all roles of release consistency use."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.coherence.base import RegionBase
from dsm.coherence.release.homes import Homes
from dsm.coherence.release.replica import RegionReplica
from dsm.coherence.release.runs import Pages


class ReleaseBase(RegionBase):
    """One `release` region on one node, without its roles."""

    __slots__ = ("replica",)

    placement: Homes
    #: None if the region has no replicas.
    replica: RegionReplica | None

    def pinned(self, pages: Pages, write: bool = False) -> npt.NDArray[np.bool_]:
        """Return whether each of `pages` is pinned or, with `write`, pinned for writing."""
        held = np.zeros(len(pages), np.bool_)
        for low, high, writes in self.pins:
            if writes or not write:
                held |= (pages >= low) & (pages < high)
        return held
