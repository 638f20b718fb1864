"""Copies one rank's share of a region to or from its .npy file, and computes checksums.

The checksum is a sum over pieces, so it does not depend on how the ranks divide the file.  The header
shifts the pieces against the file blocks.  If a block spans two shares, the higher rank writes it.

Empty pieces are skipped, except for the first and last of a share, and a formula gives their checksums.
"""

import contextlib
import errno
import os
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dsm.errors import UsageError
from dsm.protocol.wire.files import FILE_BLOCK_BYTES
from dsm.system.files.checkpoint_manifest import SavedRegion, damaged
from dsm.system.files.spill import is_hole, write_all
from dsm.worker.arrays import paging
from dsm.worker.arrays.regions import Region
from dsm.worker.checkpoints.team import Team
from dsm.worker.files import npy
from dsm.worker.files.saving import read_edge, written_ranges

#: Part of the format.  It is a multiple of every page size and of a file block.
PIECE_BYTES = 2 * 1024 * 1024
#: Stands for a piece that was not read because it is known to be empty.
_ZEROS = bytes(PIECE_BYTES)
_ZEROS_CRC = zlib.crc32(_ZEROS)


class WrittenShare(NamedTuple):
    """The result of `write_share`."""

    #: The share's part of the region's checksum.
    checksum: int
    #: Offset -> checksum of each piece that is next to another rank's share.
    borders: dict[int, int]


def share_of(saved: SavedRegion, position: int, ranks: int) -> range:
    """Return the offsets of one rank's pieces.  They are adjacent, as most programs divide their arrays."""
    starts = range(0, saved.nbytes, PIECE_BYTES)
    return starts[len(starts) * position // ranks : len(starts) * (position + 1) // ranks]


def combine_checksums(shares: Iterable[list[int]]) -> list[int]:
    """Return the checksum of each region, given each rank's list of partial sums."""
    return [sum(parts) % 2**32 for parts in zip(*shares, strict=True)]


def _header(region: Region, saved: SavedRegion) -> bytes:
    if saved.layout and saved.layout.is_plain:
        with contextlib.suppress(UsageError):  # only the manifest can describe some dtypes
            return npy.encode_header(region.whole_array())
    return npy.encode_header(np.asarray(region))


def create_file(path: Path, region: Region, saved: SavedRegion) -> int:
    """Create a data file that contains zeros; return the length of its header."""
    header = _header(region, saved)
    with open(path, "xb") as file:
        if not region.size:  # otherwise the header belongs to the first share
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


def write_share(
    team: Team,
    number: int,
    path: Path,
    saved: SavedRegion,
    share: range,
    reach: Callable[[SavedRegion, range, int], None],
) -> WrittenShare:
    """Write pieces of a region to disk.  Both ends of the share move back to the start of a file block.

    `reach` receives the offset of each piece.
    """
    if not share:
        return WrittenShare(0, {})
    region, overhang = team.regions.open(number), saved.offset % FILE_BLOCK_BYTES
    first, end = share[0], share[-1] + PIECE_BYTES
    sums, borders = {}, {}
    with open(path, "r+b", buffering=0) as file:

        def write(data: bytes, start: int) -> None:
            team.attachment.raiser.check()
            if not _is_zero(data):
                write_all(file.fileno(), memoryview(data), saved.offset + start)

        if first == 0:
            write(_header(region, saved), -saved.offset)
        else:
            for low, high, data in read_edge(region, first - overhang, first):
                write(data or _copy_range(region, low, high), low)
        for start, data in _copy_pieces(region, share):
            reach(saved, share, start)
            precedes_border = start + PIECE_BYTES == end < saved.nbytes
            write(data[: PIECE_BYTES - overhang] if precedes_border else data, start)
            part = sums[start] = _checksum(data, start)
            if precedes_border or start == first > 0:
                borders[start] = part
        os.fsync(file.fileno())
    return WrittenShare(_total(sums), borders)


def check_borders(path: Path, saved: SavedRegion, borders: dict[int, int]) -> None:
    """Read pieces back once all ranks have synced the file; raise `UsageError` if one has changed."""
    if not borders:
        return
    with open(path, "rb") as file:  # this host's cache would hide what the server has stored
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    for start, data in _read_pieces(path, saved, borders):
        if _checksum(data, start) != borders[start]:
            raise UsageError(
                f"{path.name} ({saved.name or saved.heap!r}) does not contain the bytes that were saved. "
                "Check that no thread or child process writes to shared memory while node.step is assigned, "
                "or choose a directory on another file system"
            )


def _copy_range(region: Region, low: int, high: int) -> bytes:
    memory = np.asarray(region)[low:high]
    # With bounded staleness, only the writer of a page is sure to have its latest contents.
    paging.prefetch(memory, region._table, region.options.consistency == "bounded")
    return memory.tobytes()


def _copy_pieces(region: Region, share: range) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and contents of pieces.  Skip untouched pages, which a read would allocate."""
    written = defaultdict(list)
    for low, high in written_ranges(region, share[0], min(share[-1] + PIECE_BYTES, region.size)):
        for start in range(low - low % PIECE_BYTES, high, PIECE_BYTES):
            written[start].append((max(low, start), min(high, start + PIECE_BYTES)))
    for start in sorted({share[0], *written, share[-1]}):
        parts, end = [], start
        for low, high in written.get(start, ()):
            parts.append(bytes(low - end) + _copy_range(region, low, high))
            end = high
        yield start, b"".join(parts) + _ZEROS[: min(start + PIECE_BYTES, region.size) - end]


def read_share(path: Path, saved: SavedRegion, share: range) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and the contents of pieces.  Skip holes, unless they must overwrite a fill value."""
    return _read_pieces(path, saved, share if saved.fill else _stored_pieces(path, saved, share))


def _stored_pieces(path: Path, saved: SavedRegion, share: range) -> Iterator[int]:
    """Yield the offsets of the first and last piece, and of those between them that may not be holes."""
    if not share:
        return
    start = share[0]
    with open(path, "rb") as file:
        while start < share[-1]:
            yield start
            start += PIECE_BYTES
            try:
                data = os.lseek(file.fileno(), saved.offset + start, os.SEEK_DATA) - saved.offset
                start = data - data % PIECE_BYTES
            except OSError as error:
                if error.errno == errno.ENXIO:  # no data follows
                    break
    yield share[-1]


def _read_pieces(path: Path, saved: SavedRegion, starts: Iterable[int]) -> Iterator[tuple[int, bytes]]:
    with open(path, "rb") as file:
        for start in starts:
            offset, length = saved.offset + start, min(PIECE_BYTES, saved.nbytes - start)
            is_empty = is_hole(file.fileno(), offset, length)
            yield start, _ZEROS[:length] if is_empty else os.pread(file.fileno(), length, offset)


def fill_region(team: Team, region: Region, pieces: Iterable[tuple[int, bytes]]) -> None:
    """Copy pieces into a new region, unless it reads them on demand.  A sparse region stays sparse."""
    if region.options.source:
        return
    for start, data in pieces:
        values = np.frombuffer(data, "u1")
        piece = np.asarray(region)[start : start + len(data)]
        for run in [slice(None)] if region.options.fill else _nonzero_runs(data, region.page_size):
            paging.prefetch(piece[run], team.regions, True)
            piece[run] = values[run]
            team.attachment.raiser.check()


def _nonzero_runs(data: bytes, page_size: int) -> list[slice]:
    """Return the runs of pages that contain more than zeros."""
    if _is_zero(data):
        return []
    is_used = np.maximum.reduceat(np.frombuffer(data, "u1"), np.arange(0, len(data), page_size)) > 0
    edges = np.flatnonzero(np.diff(is_used, prepend=False, append=False)) * page_size
    return [slice(low, high) for low, high in edges.reshape(-1, 2)]


def checksum_of(pieces: Iterable[tuple[int, bytes]]) -> int:
    """Return a share's part of the checksum, given its pieces from `read_share`."""
    return _total({start: _checksum(data, start) for start, data in pieces})


def _total(sums: dict[int, int]) -> int:
    """Add the checksums of pieces, by ascending offset, and those of the empty pieces between them."""
    gaps = pairwise(start // PIECE_BYTES for start in sums)
    factors = sum(after**2 - (before + 1) ** 2 for before, after in gaps)  # sums of consecutive odd numbers
    return (sum(sums.values()) + factors * _ZEROS_CRC) % 2**32


def _checksum(data: bytes, start: int) -> int:
    """The odd factor makes the sum depend on the order of the pieces."""
    return (_ZEROS_CRC if data is _ZEROS else zlib.crc32(data)) * (2 * (start // PIECE_BYTES) + 1)


def _is_zero(data: bytes) -> bool:
    return data is _ZEROS or _ZEROS.startswith(data)
