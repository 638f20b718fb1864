"""Corrects the parts of an array that nodes seem to have written.

One fault maps many pages, so a node's run of written cells can reach into its neighbours' blocks.  Only the
part from its first to its last fault is certain.  Sets of cells are the bits of integers.
"""

import functools
import operator
from collections import defaultdict
from collections.abc import Iterator, Sequence

from dsm.protocol.wire.monitoring.profile import Recording


def trim_written(recordings: Sequence[Recording]) -> None:
    """Remove the uncertain ends of the runs in `ArrayRecording.written` that other nodes' faults explain."""
    by_name = defaultdict(list)
    for recording in recordings:
        for array in recording.arrays:
            by_name[array.name].append(array)
    for arrays in by_name.values():
        all_faults = functools.reduce(operator.or_, (_bits(it.write_faults) for it in arrays))
        likely = [_likely(_bits(it.written), _bits(it.write_faults), all_faults) for it in arrays]
        explained = functools.reduce(operator.or_, likely)
        for array, cells in zip(arrays, likely, strict=True):
            array.written = (cells | _bits(array.written) & ~explained).to_bytes(len(array.written), "little")


def _likely(written: int, faults: int, all_faults: int) -> int:
    """Return each run from its first fault, up to the first fault of another node after its last one."""
    cells = 0
    for run in _runs(written):
        if own := run & faults:
            later = all_faults >> own.bit_length() << own.bit_length()
            run &= -_lowest(own) & (_lowest(later) - 1)
        cells |= run
    return cells


def _runs(cells: int) -> Iterator[int]:
    while cells:
        rest = cells & (cells + _lowest(cells))
        yield cells ^ rest
        cells = rest


def _lowest(cells: int) -> int:
    return cells & -cells


def _bits(bitmap: bytes) -> int:
    return int.from_bytes(bitmap, "little")
