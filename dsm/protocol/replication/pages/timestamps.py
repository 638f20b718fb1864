"""Encodes pages with their timestamps as runs.

A timestamp is a Lamport time.  A node's clock advances with each backup batch and travels with the pages that
the node sends, so newer contents of a page always have a higher timestamp (ordering rule 29).
"""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_REPORT_BYTES
from dsm.errors import WireError
from dsm.protocol.coherence.runs import Pages, pages_of

type Timestamps = npt.NDArray[np.int64]

_ROW_BYTES = 24
#: This many pages fit into one message, even if no two of them are adjacent.
_PART_PAGES = MAX_REPORT_BYTES // 32


def pack_runs(pages: Pages, timestamps: Timestamps) -> Iterator[bytes]:
    """Yield ascending pages and their timestamps in parts that each fit into a message."""
    for at in range(0, len(pages), _PART_PAGES):
        some, theirs = pages[at : at + _PART_PAGES], timestamps[at : at + _PART_PAGES]
        starts = np.flatnonzero((np.diff(some, prepend=-2) != 1) | (np.diff(theirs, prepend=0) != 0))
        counts = np.diff(starts, append=len(some))
        yield np.stack((some[starts], counts, theirs[starts]), axis=1).astype("<i8").tobytes()


def unpack_runs(data: bytes, limit: int) -> tuple[Pages, Timestamps]:
    """Decode one part for a region of `limit` pages; raise `WireError` if it is malformed."""
    if not data or len(data) % _ROW_BYTES:
        raise WireError(f"malformed runs of pages: {len(data)} bytes")
    rows = np.frombuffer(data, "<i8").reshape(-1, 3)
    starts, counts, timestamps = rows.T
    if rows.min() < 0 or (counts > limit - starts).any() or counts.sum() > _PART_PAGES:
        raise WireError(f"invalid runs of pages for a region of {limit} pages")
    return pages_of(rows[:, :2]), np.repeat(timestamps, counts)
