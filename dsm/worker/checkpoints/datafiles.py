"""Copies one rank's share of a region to or from its .npy file, and computes checksums.

The checksum is a sum over pieces, so it does not depend on how the ranks divide the file.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np

from dsm.checkpointfiles.manifest import SavedRegion, damaged
from dsm.errors import UsageError
from dsm.worker import npy, paging
from dsm.worker.heapmemory import HeapContext
from dsm.worker.regions import Region

#: Part of the format.  It is a multiple of every page size, so no two ranks share a page.
PIECE_BYTES = 2 * 1024 * 1024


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
    memory, checksum = np.asarray(context.regions.open(number)), 0
    with open(path, "r+b") as file:
        for start in share:
            piece = memory[start : start + PIECE_BYTES]
            # With bounded staleness, only the writer of a page is sure to have its latest contents.
            paging.prefetch(piece, context.regions, saved.consistency == "bounded")
            data = piece.tobytes()
            context.attachment.raiser.check()
            checksum += _checksum(data, start)
            if not _is_zero(data):
                file.seek(saved.offset + start)
                file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return checksum % 2**32


def read_share(path: Path, saved: SavedRegion, share: range) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the contents of each piece."""
    with open(path, "rb") as file:
        for start in share:
            file.seek(saved.offset + start)
            yield start, file.read(PIECE_BYTES)


def fill_region(context: HeapContext, number: int, pieces: Iterable[tuple[int, bytes]]) -> None:
    """Copy pieces into a new region."""
    region = context.regions.open(number)
    for start, data in pieces:
        if region.options.fill or not _is_zero(data):
            piece = np.asarray(region)[start : start + len(data)]
            paging.prefetch(piece, context.regions, True)
            piece[:] = np.frombuffer(data, "u1")
            context.attachment.raiser.check()


def checksum_of(pieces: Iterable[tuple[int, bytes]]) -> int:
    """Return these pieces' part of the checksum."""
    return sum(_checksum(data, start) for start, data in pieces) % 2**32


def _checksum(data: bytes, start: int) -> int:
    """The odd factor makes the sum depend on the order of the pieces."""
    return zlib.crc32(data) * (2 * (start // PIECE_BYTES) + 1)


def _is_zero(data: bytes) -> bool:
    return not any(data[:64]) and data == bytes(len(data))
