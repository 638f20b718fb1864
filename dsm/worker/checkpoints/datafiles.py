"""Copies one rank's share of a region to or from its .npy file, and computes checksums.

The checksum is a sum over pieces, so it does not depend on how the ranks divide the file.
"""

from __future__ import annotations

import os
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np

from dsm.checkpointfiles.manifest import SavedRegion, damaged
from dsm.errors import UsageError
from dsm.spill import is_hole
from dsm.worker import npy, paging
from dsm.worker.heapmemory import HeapContext
from dsm.worker.regions import Region
from dsm.worker.saving import written_ranges

#: Part of the format.  It is a multiple of every page size, so no two ranks share a page.
PIECE_BYTES = 2 * 1024 * 1024
#: Stands for a piece that was not read because it is known to be empty.
_ZEROS = bytes(PIECE_BYTES)
_ZEROS_CRC = zlib.crc32(_ZEROS)


def share_of(saved: SavedRegion, position: int, ranks: int) -> range:
    """Return the offsets of one rank's pieces.  They are adjacent, as most programs divide their arrays."""
    starts = range(0, saved.nbytes, PIECE_BYTES)
    return starts[len(starts) * position // ranks : len(starts) * (position + 1) // ranks]


def combine_checksums(shares: Iterable[list[int]]) -> list[int]:
    """Return the checksum of each region, given each rank's list of partial sums."""
    return [sum(parts) % 2**32 for parts in zip(*shares, strict=True)]


def create_file(path: Path, region: Region) -> int:
    """Create a data file that contains zeros; return the length of its header."""
    try:
        header = npy.encode_header(region.whole_array())
    except UsageError:  # raw memory, or a dtype that only the manifest can describe
        header = npy.encode_header(np.asarray(region))
    with open(path, "xb") as file:
        file.write(header)
        file.truncate(len(header) + region.size)
        os.fsync(file.fileno())
    return len(header)


def check_size(path: Path, saved: SavedRegion) -> None:
    """Raise `UsageError` if a data file is missing or has the wrong size."""
    if not path.is_file():
        raise damaged(path, "is missing")
    size, expected = path.stat().st_size, saved.offset + saved.nbytes
    if size != expected:
        raise damaged(path, f"has {size} bytes instead of {expected}")


def write_share(context: HeapContext, number: int, path: Path, saved: SavedRegion, share: range) -> int:
    """Write pieces of a region to disk; return their part of the checksum."""
    if not share:
        return 0
    checksum = 0
    with open(path, "r+b") as file:
        for start, data in _copy_pieces(context.regions.open(number), share):
            context.attachment.raiser.check()
            checksum += _checksum(data, start)
            if not _is_zero(data):
                file.seek(saved.offset + start)
                file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return checksum % 2**32


def _copy_pieces(region: Region, share: range) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and contents of each piece.  Skip untouched pages, which a read would allocate."""
    memory = np.asarray(region)
    written = defaultdict(list)
    for low, high in written_ranges(region, share[0], min(share[-1] + PIECE_BYTES, len(memory))):
        for start in range(low - low % PIECE_BYTES, high, PIECE_BYTES):
            written[start].append((max(low, start), min(high, start + PIECE_BYTES)))
    for start in share:
        parts, end = [], start
        for low, high in written.get(start, ()):
            # With bounded staleness, only the writer of a page is sure to have its latest contents.
            paging.prefetch(memory[low:high], region._table, region.options.consistency == "bounded")
            parts.append(bytes(low - end) + memory[low:high].tobytes())
            end = high
        yield start, b"".join(parts) + _ZEROS[: min(start + PIECE_BYTES, len(memory)) - end]


def read_share(path: Path, saved: SavedRegion, share: range) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the contents of each piece."""
    with open(path, "rb") as file:
        for start in share:
            offset, length = saved.offset + start, min(PIECE_BYTES, saved.nbytes - start)
            is_empty = is_hole(file.fileno(), offset, length)
            yield start, _ZEROS[:length] if is_empty else os.pread(file.fileno(), length, offset)


def fill_region(context: HeapContext, region: Region, pieces: Iterable[tuple[int, bytes]]) -> None:
    """Copy pieces into a new region, unless it reads them on demand.  A sparse region stays sparse."""
    if region.options.source:
        return
    for start, data in pieces:
        values = np.frombuffer(data, "u1")
        piece = np.asarray(region)[start : start + len(data)]
        for run in [slice(None)] if region.options.fill else _nonzero_runs(data, region.page_size):
            paging.prefetch(piece[run], context.regions, True)
            piece[run] = values[run]
            context.attachment.raiser.check()


def _nonzero_runs(data: bytes, page_size: int) -> list[slice]:
    """Return the runs of pages that contain more than zeros."""
    if _is_zero(data):
        return []
    is_used = np.maximum.reduceat(np.frombuffer(data, "u1"), np.arange(0, len(data), page_size)) > 0
    edges = np.flatnonzero(np.diff(is_used, prepend=False, append=False)) * page_size
    return [slice(low, high) for low, high in edges.reshape(-1, 2)]


def checksum_of(pieces: Iterable[tuple[int, bytes]]) -> int:
    """Return these pieces' part of the checksum."""
    return sum(_checksum(data, start) for start, data in pieces) % 2**32


def _checksum(data: bytes, start: int) -> int:
    """The odd factor makes the sum depend on the order of the pieces."""
    return (_ZEROS_CRC if data is _ZEROS else zlib.crc32(data)) * (2 * (start // PIECE_BYTES) + 1)


def _is_zero(data: bytes) -> bool:
    return data is _ZEROS or _ZEROS.startswith(data)
