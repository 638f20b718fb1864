"""Keeps the timelines and the longest waits of a node's ranks in constant memory."""

from collections import defaultdict

import numpy as np
import numpy.typing as npt

from dsm._native import lib
from dsm.protocol.wire.monitoring.profile import ACTIVITIES, ACTIVITY_OF, WAIT_KINDS

BINS: int = lib.DSM_BINS
MAX_WAITS = 4096
_FIRST_BIN_NS = 4_000_000
_SHORTEST_WAIT_NS = 20_000
_COLUMNS = [ACTIVITIES.index(ACTIVITY_OF[kind]) for kind in WAIT_KINDS[: lib.DSM_WAIT_KINDS]]
#: The activities that the shim logs as one, by column.
_PARTS = [
    (ACTIVITIES.index("pages"), ACTIVITIES.index("memory")),
    (ACTIVITIES.index("barriers"), ACTIVITIES.index("idle")),
]

Table = npt.NDArray[np.int64]


class Timelines:
    """Nanoseconds by rank, bin and activity, from the monotonic time `origin`.  The bins double as needed."""

    def __init__(self, origin: int) -> None:
        self.origin = origin
        self.bin_ns = _FIRST_BIN_NS
        #: A shorter wait would not be among the longest.
        self.long_ns = _SHORTEST_WAIT_NS
        #: The first column holds all of a rank's time, not only its computing.
        self._bins: dict[int, Table] = defaultdict(lambda: np.zeros((BINS, len(ACTIVITIES)), np.int64))
        #: Rows of site, rank, start and duration.
        self._waits: Table = np.zeros((0, 4), np.int64)

    def extend_to(self, time_ns: int) -> None:
        """Widen the bins until they reach a time."""
        while self.origin + BINS * self.bin_ns < time_ns:
            self.bin_ns *= 2
            for rank, bins in self._bins.items():
                self._bins[rank] = _widen(bins, 2)

    def add_presence(self, rank: int, start: int, end: int) -> None:
        """Record that a process of a rank was running between two times."""
        self._bins[rank][:, 0] += np.diff((self.origin + np.arange(BINS + 1) * self.bin_ns).clip(start, end))

    def add_bins(
        self, rank: int, by_kind: Table, bin_ns: int, evicted_share: float, idle_share: float
    ) -> None:
        """Add the timeline of a wait log.  The shares are of its waits for pages, and at barriers."""
        added = np.zeros_like(self._bins[rank])
        for kind, column in enumerate(_COLUMNS):
            added[:, column] += by_kind[:, kind]
        for (whole, part), share in zip(_PARTS, (evicted_share, idle_share), strict=True):
            added[:, part] = added[:, whole] * share
            added[:, whole] -= added[:, part]
        self._bins[rank] += _widen(added, min(BINS, self.bin_ns // bin_ns))

    def add_waits(self, rank: int, waits: Table) -> None:
        """Add rows of site, start and duration."""
        kept = np.concatenate([self._waits, np.insert(waits, 1, rank, axis=1)])
        if len(kept) > MAX_WAITS:
            kept = kept[kept[:, 3].argpartition(-MAX_WAITS)[-MAX_WAITS:]]
            self.long_ns = int(kept[0, 3])
        self._waits = kept

    def shares(self, rank: int, end: int) -> bytes:
        """Return `RankRecording.timeline` up to a time."""
        bins = self._bins[rank][: -((self.origin - end) // self.bin_ns)].astype(float)
        bins[:, 0] = (bins[:, 0] - bins[:, 1:].sum(axis=1)).clip(0)
        shares = bins / bins.sum(axis=1, keepdims=True).clip(self.bin_ns)
        return bytes((255 * shares).round().astype(np.uint8))

    def waits(self) -> list[tuple[int, int, float, float]]:
        """Return `Recording.waits`."""
        site, rank, start, ns = self._waits[self._waits[:, 2].argsort()].T
        columns = site, rank, (start - self.origin) / 1e9, ns / 1e9
        return list(zip(*(column.tolist() for column in columns), strict=True))


def _widen(bins: Table, factor: int) -> Table:
    if factor == 1:
        return bins
    wide = np.zeros_like(bins)
    wide[: BINS // factor] = bins.reshape(BINS // factor, factor, -1).sum(axis=1)
    return wide
