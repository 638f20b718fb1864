"""The part of a region that all roles of release consistency use."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.release.carried.sharing import WriteSharing
from dsm.protocol.coherence.release.home_table import Homes
from dsm.protocol.coherence.release.replicas.replica import RegionReplica
from dsm.protocol.coherence.release.runs import Pages


class ReleaseBase(RegionBase):
    """One `release` region on one node, without its roles."""

    __slots__ = ("is_active", "replica", "sharing", "sources")

    has_one_writer = False
    placement: Homes
    #: If false, rounds skip the region and acquires do not wait for it.  Set it before tracking a page,
    #: sending a diff or dropping a copy.
    is_active: bool
    #: None if the region has no replicas.
    replica: RegionReplica | None
    sharing: WriteSharing
    #: For each copy, 1 + the only home that may update it, or 0 (ordering rule 82).
    sources: npt.NDArray[np.uint16]

    @property
    def withholds_requests(self) -> bool:
        """True during home recovery or a switch."""
        return bool(self.placement.phase)

    def orphaned(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether the home of each of `pages` is dead, so that this node could not fetch it again."""
        if not self.engine.dead:
            return np.zeros(len(pages), np.bool_)
        return np.isin(self.placement.directories(pages), list(self.engine.dead))

    def has_sole_copy(self, node: int, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return for each page whether this node is its home, and `node` is alone in its copyset."""
        return self.table.copysets.is_only(pages, node) & self.placement.mine(pages)

    def pinned(self, pages: Pages, write: bool = False) -> npt.NDArray[np.bool_]:
        """Return whether each of `pages` is pinned or, with `write`, pinned for writing."""
        held = np.zeros(len(pages), np.bool_)
        for low, high, writes in self.pins:
            if writes or not write:
                held |= (pages >= low) & (pages < high)
        return held
