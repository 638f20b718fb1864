"""Twins and diffs.  A diff encodes the changed bytes of a set of pages so that they can be sent.

``diff.c`` describes the format.  Functions take runs of pages: int64 arrays with rows (page, count), in
ascending order and with gaps between the runs.
"""

from __future__ import annotations

import errno
import re
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from dsm._native import check, ffi, lib, table_memory, words
from dsm.errors import WireError

#: An encoded diff.
Buffer: TypeAlias = bytes | bytearray | memoryview
Runs: TypeAlias = npt.NDArray[np.int64]

#: Number of free bytes that a buffer needs to hold one more entry.
ENTRY_MAX: int = lib.dsm_entry_max()
#: Size of the smallest entry.
_ENTRY_MIN = 16
#: The state of a page that has a twin (``twin.c``).
_LIVE: int = lib.DSM_TWIN_LIVE
_ALIKE = re.compile(b"(%c+)|[^%c]+" % (_LIVE, _LIVE))


def address_of(buffer: memoryview) -> int:
    """Return the address of a writable buffer.  The caller must keep the buffer alive."""
    return int(ffi.cast("uintptr_t", ffi.from_buffer(buffer)))


class TwinTable:
    """The twins of a region's pages.

    Parameters
    ----------
    frames, twins : int
        Addresses of two mappings, each as large as the region.  The caller must keep them mapped.
    frames_fd : int
        The frames' file, which the caller keeps open.  -1 unless the twins are in a private map.
    pages, page_size : int
        The region's number of pages, and its page size in bytes.
    """

    __slots__ = ("_arguments", "_pages", "_shift", "state_array", "states", "twins")

    def __init__(self, frames: int, frames_fd: int, twins: int, pages: int, page_size: int) -> None:
        self.twins = twins
        self._pages = pages
        self._shift = page_size.bit_length() - 1
        self.state_array = table_memory.allocate(pages, np.uint8)
        self.states = ffi.from_buffer("uint8_t[]", self.state_array)
        self._arguments = (frames, frames_fd, twins, self.states, pages, self._shift)

    def make(self, page: int, count: int, huge: bool = True) -> int:
        """Copy frames to their twins; return how many twins reused the memory of discarded ones.

        With `huge`, long runs use huge pages, which are faster but take more memory.

        Raises
        ------
        FileExistsError
            One of the pages already has a twin.  Nothing was copied.
        """
        reused: int = lib.dsm_twin_make(*self._arguments, page, count, huge)
        return reused if reused >= 0 else check(reused, f"make twins of pages {page}+{count}")

    def has(self, runs: Runs) -> bool:
        """Return whether every page of the runs has a twin."""
        code = lib.dsm_twin_check(self.states, self._pages, words(runs), len(runs))
        return code != -errno.ENOENT and check(code, "check twins") == 0

    def patch(self, payload: Buffer, runs: Runs) -> None:
        """Apply a valid diff to the twins that the pages in `runs` have."""
        table = self.twins, self.states, self._shift
        lib.dsm_patch_twins(*table, _bytes(payload), len(payload), words(runs), len(runs))

    def has_any(self, page: int, count: int) -> bool:
        """Return whether any page of a range has a twin."""
        return _LIVE in ffi.buffer(self.states)[page : page + count]

    def split(self, page: int, count: int) -> list[tuple[bool, int, int]]:
        """Split a range into runs with and without twins, as (has twins, first, end)."""
        runs = _ALIKE.finditer(ffi.buffer(self.states), page, page + count)
        return [(run.lastindex == 1, *run.span()) for run in runs]

    def end(self, runs: Runs) -> int:
        """Discard the twins of the pages in `runs`, and return how many were discarded."""
        return check(lib.dsm_twin_end(self.states, self._pages, words(runs), len(runs)), "end twins")

    def release(self, page: int, end: int, advice: int) -> None:
        """Return the memory of the discarded twins in [page, end) to the system, with this `madvise`."""
        twins = self.twins + (page << self._shift)
        check(lib.dsm_twin_release(twins, self.states + page, end - page, self._shift, advice), "free twins")


class DiffStream:
    """Compares frames with their twins and writes the diff, one buffer at a time.

    Parameters
    ----------
    frames, twins : int
        Addresses of the mappings of the region's frames and twins.
    pages, page_size : int
        The region's number of pages, and its page size in bytes.
    runs : numpy.ndarray
        The pages to compare.
    keep : bool
        Make the compared contents the new twins.  Workers may write during the comparison only if this is
        true.
    """

    __slots__ = ("_arguments", "_changed", "_cursor", "_runs", "_words")

    def __init__(self, frames: int, twins: int, pages: int, page_size: int, runs: Runs, keep: bool) -> None:
        # C code uses the addresses of these arrays, so they must live as long as this object.
        self._runs = runs
        self._changed: Runs = np.empty(((sum(runs[:, 1].tolist()) + len(runs) + 1) // 2 + 1, 2), np.int64)
        self._cursor = ffi.new("uint64_t[3]")
        self._words = words(self._changed)
        shift = page_size.bit_length() - 1
        self._arguments = (frames, twins, pages, shift, words(runs), len(runs), keep, self._cursor)

    def fill(self, buffer: bytearray | memoryview) -> int:
        """Write entries to a buffer of at least `ENTRY_MAX` bytes, and return the number of bytes written."""
        out = ffi.from_buffer("uint8_t[]", buffer)
        used: int = lib.dsm_diff(*self._arguments, out, len(buffer), self._words)
        return check(used, "compare pages with their twins")

    @property
    def done(self) -> bool:
        """True when all runs have been compared."""
        return bool(self._cursor[0] == len(self._runs))

    @property
    def changed(self) -> Runs:
        """The changed pages found so far."""
        return self._changed[: self._cursor[2]].copy()


def pages_of(pages: int, page_size: int, payload: Buffer) -> Runs:
    """Return the pages that a diff changes, in a region of `pages` pages.

    Raises
    ------
    WireError
        The diff is malformed, or has pages outside the region.
    """
    runs = _room_for_runs(pages, payload)
    shift = page_size.bit_length() - 1
    out = words(runs)
    count = lib.dsm_patch_runs(pages, shift, _bytes(payload), len(payload), out)
    return runs[: _checked(count)].copy()


def _room_for_runs(pages: int, payload: Buffer) -> Runs:
    return np.empty((min(pages, len(payload) // _ENTRY_MIN), 2), np.int64)


class PatchTarget:
    """The frames of a region, to which diffs are applied.

    Parameters
    ----------
    frames : int
        Address of a shared mapping of the frames.  The caller must keep it mapped.
    frames_fd : int
        The file of the frames, which the caller keeps open.
    pages, page_size : int
        The region's number of pages, and its page size in bytes.
    """

    __slots__ = ("_arguments", "_page_size", "_prepared")

    def __init__(self, frames: int, frames_fd: int, pages: int, page_size: int) -> None:
        #: For each page, 1 if its frame is known to be backed by memory.
        self._prepared = table_memory.allocate(pages, np.uint8)
        self._page_size = page_size
        shift = page_size.bit_length() - 1
        self._arguments = (frames, frames_fd, pages, shift, ffi.from_buffer("uint8_t[]", self._prepared))

    def patch(self, payload: Buffer, runs: Runs | None = None) -> None:
        """Apply a diff to the pages in `runs` (None: all pages).

        Raises the same errors as `pages_of`.
        """
        chosen, count = (ffi.NULL, 0) if runs is None else (words(runs), len(runs))
        _checked(lib.dsm_patch(*self._arguments, _bytes(payload), len(payload), chosen, count))

    def punched(self, low: int, high: int) -> None:
        """Record that a hole was punched in the file from byte `low` to byte `high`."""
        first, end = low // self._page_size, -(-high // self._page_size)
        self._prepared[first:end] = 0


def select(pages: int, page_size: int, payload: Buffer, runs: Runs) -> bytearray:
    """Return the part of a diff for the pages in `runs`; it may be empty.

    Raises the same errors as `pages_of`.
    """
    shift = page_size.bit_length() - 1
    out = bytearray(len(payload))
    used = lib.dsm_patch_select(
        pages,
        shift,
        _bytes(payload),
        len(payload),
        words(runs),
        len(runs),
        ffi.from_buffer("uint8_t[]", out),
    )
    del out[_checked(used) :]
    return out


def _bytes(payload: Buffer) -> object:
    return ffi.from_buffer("uint8_t[]", payload)


def _checked(code: int) -> int:
    if code == -errno.EBADMSG:
        raise WireError("malformed diff: an entry is invalid or refers to a page outside the region")
    return check(code, "read a diff")
