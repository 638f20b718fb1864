"""Puts the timelines of all ranks on one axis.  Each node has its own start and its own length of a bin."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsm.protocol.wire.monitoring.profile import ACTIVITIES, Recording

MAX_RANKS = 2048
_MAX_BINS = 512


class AlignedTimelines(NamedTuple):
    """`bins` equal bins, from the Unix time `began` to the end of the last recording."""

    began: float
    bin_s: float
    bins: int
    #: By rank and node, for the lowest `MAX_RANKS`.  A row for each bin holds the activities' percentages.
    percentages: dict[tuple[int, int], NDArray[np.uint8]]


def align(recordings: Sequence[Recording], max_total_bins: int) -> AlignedTimelines:
    """Resample the timelines, so that together they have at most `max_total_bins` bins."""
    ranks = {(it.rank, recording.node): (recording, it) for recording in recordings for it in recording.ranks}
    kept = sorted(ranks)[:MAX_RANKS]
    began = min((it.began for it in recordings), default=0.0)
    elapsed_s = max([1e-3, *(it.ended - began for it in recordings)])
    finest_s = min((it.bin_s for it in recordings), default=1.0)
    bins = max(1, min(math.ceil(elapsed_s / finest_s), _MAX_BINS, max_total_bins // max(1, len(kept))))
    edges = np.linspace(0, elapsed_s, bins + 1)
    percentages = {}
    for key in kept:
        recording, rank = ranks[key]
        seconds = _resample(recording, rank.timeline, edges - (recording.began - began))
        # Rounding the running sums keeps a full bin at exactly 100 %.
        whole_s = np.maximum(edges[1], seconds.sum(axis=1, keepdims=True))
        percentages[key] = np.diff(np.rint(100 * seconds.cumsum(axis=1) / whole_s), prepend=0).astype("u1")
    return AlignedTimelines(began, elapsed_s / bins, bins, percentages)


def _resample(recording: Recording, timeline: bytes, edges: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the seconds of each activity between `edges`, which count from the start of the recording."""
    shares = np.frombuffer(bytes(len(ACTIVITIES)) + timeline, np.uint8).reshape(-1, len(ACTIVITIES))
    times = np.minimum(np.arange(len(shares)) * recording.bin_s, max(0.0, recording.ended - recording.began))
    sums = shares.cumsum(axis=0) * (recording.bin_s / 255)
    return np.diff([np.interp(edges, times, column) for column in sums.T]).T
