"""One progress bar for all ranks that save or restore a checkpoint.

The highest rank draws it, because only that rank has a share of every region, and no share is larger.  Its
position in its own share stands for that of all ranks, so the bar needs no messages.
"""

from collections.abc import Sequence

from dsm.system.files.checkpoint_manifest import SavedRegion
from dsm.worker.checkpoints.team import Team
from dsm.worker.runtime.progress import ProgressBar


class CheckpointBar(ProgressBar):
    """Follows one pass over `regions`."""

    def __init__(self, team: Team, verb: str, step: int, regions: Sequence[SavedRegion]) -> None:
        is_highest = team.position == len(team.ranks) - 1
        super().__init__(verb, f"step {step}", sum(it.nbytes for it in regions) if is_highest else 0)
        #: The size of the regions that are done.
        self._finished = 0

    def reach(self, saved: SavedRegion, share: range, start: int) -> None:
        """Count the pieces before offset `start` in this rank's share of a region."""
        self.advance(self._finished + saved.nbytes * share.index(start) // len(share) - self._done)

    def finish(self, saved: SavedRegion) -> None:
        """Count the rest of a region."""
        self._finished += saved.nbytes
        self.advance(self._finished - self._done)
