"""The part of a region that all roles of release consistency use."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.release.home_table import Homes
from dsm.protocol.coherence.release.replicas.replica import RegionReplica
from dsm.protocol.coherence.release.runs import Pages


class ReleaseBase(RegionBase):
    """One `release` region on one node, without its roles."""

    __slots__ = ("replica",)

    has_one_writer = False
    needs_releases = True
    placement: Homes
    #: None if the region has no replicas.
    replica: RegionReplica | None

    @property
    def is_active(self) -> bool:
        """If false, rounds skip the region and acquires do not wait for it.

        Set it before tracking a page, sending a diff or dropping a copy.
        """
        return self.number in self.engine.active

    @is_active.setter
    def is_active(self, is_active: bool) -> None:
        if is_active:
            self.engine.active.add(self.number)
        else:
            self.engine.active.discard(self.number)

    @property
    def withholds_requests(self) -> bool:
        """True during home recovery."""
        return bool(self.placement.phase)

    def orphaned(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether the home of each of `pages` is dead, so that this node could not fetch it again."""
        if not self.engine.dead:
            return np.zeros(len(pages), np.bool_)
        return np.isin(self.placement.directories(pages), list(self.engine.dead))
