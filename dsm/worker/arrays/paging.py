"""Finds, prefetches and pins the pages of an array, and implements `rehome`.

Pins can overlap, but the shim has only one pin bit for each page.  `PinTable` therefore records every pin in
this process.
"""

import contextlib
import errno
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.array_utils import byte_bounds

from dsm import _native
from dsm.base import limits
from dsm.base.public import public
from dsm.errors import ClosedError, DSMError, LimitError, PeerError, Status, UsageError
from dsm.protocol.wire.calls import Op
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.compat.cleanup import always_runs
from dsm.worker.runtime import calls, os_limits, region_labels
from dsm.worker.runtime.region_labels import label, lease_over, name_of, store_refused

_PAGE_ERRORS = {
    Status.PAGE_LOST: "some were lost with node {peer}. The others can still be used",
    Status.PAGE_TIMEOUT: "node {peer} did not provide all of them in time: it is cut off, has a stopped "
    "process, or has pinned them (see `dsm status`). Nothing was lost. Try again, or raise DSM_PAGE_TIMEOUT",
}


class PageRange(NamedTuple):
    """Consecutive pages of a region."""

    region: int
    #: Number of the first page.
    page: int
    #: Number of pages.
    pages: int

    def __str__(self) -> str:
        return f"pages {self.page} to {self.end - 1} of {label(self.region)}"

    @property
    def end(self) -> int:
        """Number of the page after the last one."""
        return self.page + self.pages


def region_of(array: Any, table: RegionTable) -> tuple[Region, int] | None:
    """Return the open region that contains `array`, and the array's offset; None if no region does."""
    low, high = byte_bounds(array) if array.size else (array.__array_interface__["data"][0],) * 2
    found = region_labels.find(low)
    if found is None and low == high:
        found = region_labels.find(low - 1)  # it may be an empty view at the end of a region
        found = found and (found[0], found[1] + 1)
    region = table.get(found[0]) if found else None
    if region is None or found is None or found[1] + (high - low) > region._info.size:
        return None
    if region.address + found[1] != low:  # the array is from an earlier cluster, which used the same number
        return None
    return region, found[1]


def check_not_stale(array: np.ndarray[Any, Any], action: str = "use") -> None:
    """Raise `ClosedError` or `LeaseExpiredError` if an array is in a closed region."""
    address = array.__array_interface__["data"][0]
    found = region_labels.find(address)
    if found and (region_labels.was_closed(found[0]) or _native.lib.dsm_region_closed_end(address)):
        raise lease_over(found[0]) or region_labels.ClosedError(
            f"cannot {action} this array, which is not in an open dsm region: {label(found[0])} was "
            "destroyed, or this process has closed or lost its node, as when dsm.start() replaces the job. "
            "Open or create it again"
        )


def pages_of(array: Any, table: RegionTable) -> PageRange | None:
    """Return the pages of `array`, which can be an array or a `Region`; None if it is empty.

    For a strided view, these are all pages between its lowest and its highest byte.  A packed region's
    pages are those of its arena.

    Raises
    ------
    UsageError
        `array` is not an array, or is not in an open region.
    LeaseExpiredError
        The array is in a lease that has ended.
    """
    if isinstance(array, Region):
        array._check_open()
        array = np.asarray(array)
    if not isinstance(array, np.ndarray):
        raise UsageError(
            f"this {type(array).__name__} is not in an open dsm region. Pass an array, a view, or a Region"
        )
    found = region_of(array, table)
    if found is None:
        check_not_stale(array)
        raise UsageError(
            f"the array of shape {array.shape} and dtype {array.dtype} is not in an open dsm region. "
            "Pass an array from node.array() or a view of one, but not a copy"
        )
    if not array.size or not array.itemsize:
        return None
    region, offset = found
    low, high = byte_bounds(array)
    if arena := region._arena:
        region, offset = arena, low - arena.address
    first = offset // region.page_size
    return PageRange(region.number, first, (offset + high - low - 1) // region.page_size - first + 1)


def check_writable(array: Any, table: RegionTable, action: str, advice: str) -> None:
    """Raise `NotPermittedError` if `array` is in a region that this process may only read."""
    region = array
    if isinstance(array, np.ndarray):
        found = region_labels.find(array.ctypes.data)
        region = found and table.get(found[0])
    if isinstance(region, Region) and not region.writable:
        raise store_refused(region.number, action, advice)


def check_table(pages: PageRange, nodes: int, row_bytes: int) -> None:
    """Raise `LimitError` if the page table for `pages` on this many nodes does not fit into memory."""
    rows = pages.pages * nodes
    needed, most = rows * row_bytes, os_limits.machine_memory()
    if needed > most:
        raise LimitError(
            f"the page table of {pages} has {rows} rows of {row_bytes} bytes, more than the "
            f"{most} bytes of memory and swap of this machine. Request a part of the array, or use "
            'nodes="here"'
        )


def _check_fits(pages: PageRange, regions: RegionTable, doing: str) -> None:
    """Raise `LimitError` if the pages need more memory than this machine has."""
    region = regions.get(pages.region)
    page_size = limits.OS_PAGE_BYTES if region is None else region.page_size
    needed, most = pages.pages * page_size, os_limits.machine_memory()
    if needed > most:
        raise LimitError(
            f"{doing} {pages} needs {needed} bytes, but this machine has only {most} bytes of memory "
            "and swap. Pass only a part of the array at a time"
        )


def prefetch(array: Any, regions: RegionTable, write: bool) -> None:
    """Fetch the pages of an array and map them; see `Node.prefetch`."""
    pages = pages_of(array, regions)
    if pages is None:
        return
    _check_fits(pages, regions, "prefetching")
    _fetch(Op.PREFETCH, pages, write, f"prefetching {pages}")
    try:
        _native.region_apply(*pages)
    except OSError as error:
        if error.errno != errno.ENOENT:
            raise
        raise _unmapped(pages, f"prefetching {pages}") from None


def first_page(array: Any, regions: RegionTable) -> int:
    """Return the number that `pages_of` uses for the first page of an array's region."""
    region, _ = region_of(np.asarray(array), regions) or (None, 0)
    return (region.address - region._arena.address) // region.page_size if region and region._arena else 0


def rehome(array: Any, regions: RegionTable, release: Callable[[], None]) -> int:
    """Call `release`, then make this node the home of an array's pages; see `Node.rehome`."""
    pages = pages_of(array, regions)
    if pages is None:
        return 0
    region, _ = region_of(np.asarray(array), regions) or (None, 0)
    if region is not None and region.options.consistency != "release":
        raise UsageError(
            f"cannot move the homes of {label(region.number)}: it has "
            f'consistency="{region.options.consistency}". Homes move only with consistency="release"'
        )
    release()
    if region is not None and region._arena:  # in an arena, the owner of a page sends no diffs
        prefetch(array, regions, True)
        return pages.pages
    return _fetch(Op.REHOME, pages, False, f"moving the home of {pages}")


def _fetch(
    op: Op, pages: PageRange, write: bool, what: str, granted: Callable[[int], None] | None = None,
    undo: Callable[[int], calls.Request] | None = None,
) -> int:  # fmt: skip
    """Ask the manager to apply `op` to `pages`.  Errors name the node that died or did not answer."""
    peer: int | None = None

    def meaning(status: int, result: int) -> str | None:
        nonlocal peer
        if result and status == Status.LIMIT:
            return _native.worker_refusal(result)
        if not result or status not in _PAGE_ERRORS:
            return None
        peer = result - 1
        return _PAGE_ERRORS[Status(status)].format(peer=peer)

    try:
        return calls.ask(op, *pages, int(write), what=what, granted=granted, undo=undo, meaning=meaning)
    except ClosedError:
        raise _closed(pages, what) from None
    except PeerError as error:
        error.region, error.peer = name_of(pages.region), peer
        raise


def _closed(pages: PageRange, what: str) -> DSMError:
    """Return the error to raise for a region that was destroyed or a lease that has ended."""
    return lease_over(pages.region) or calls.failure(Status.CLOSED, what)


def _unmapped(pages: PageRange, what: str) -> DSMError:
    """Return the error for a region that the shim has closed, which it also does when the manager dies."""
    return calls.failure(Status.NODE_LOST, what) if _native.lib.dsm_worker_lost() else _closed(pages, what)


class PinTable:
    """The pins that this process holds.  Their page ranges can overlap."""

    def __init__(self, regions: RegionTable) -> None:
        self._regions = regions
        self.clear()

    def clear(self) -> None:
        """Forget all pins, because the node was closed or this process is a newly forked child."""
        #: Reentrant, because a signal handler may also pin.
        self._mutex = threading.RLock()
        #: The pins that the manager has granted, and those of them whose pages have the shim's pin bit.
        self._granted: dict[Pin, PageRange] = {}
        self._held: dict[Pin, PageRange] = {}

    def pin(self, array: Any, write: bool) -> Pin:
        """Return a context manager that pins the pages of an array; see `Node.pin`."""
        pages = pages_of(array, self._regions)
        if pages is None:
            return Pin(self, array, None, write, False)
        _check_fits(pages, self._regions, "pinning")
        region = self._regions.get(pages.region)
        forbids_acquire = region is not None and region.options.consistency == "release"
        return Pin(self, array, pages, write, forbids_acquire)

    def hold(self, pin: Pin, pages: PageRange, write: bool) -> None:
        """Fetch `pages` and keep them on this node.  Call `release` afterwards, even if this fails."""

        def granted(_: int) -> None:
            self._granted[pin] = pages

        def undo(_: int) -> calls.Request:
            self._granted.pop(pin, None)
            return Op.UNPIN, *pages, int(write)

        _fetch(Op.PIN, pages, write, f"pinning {pages}", granted, undo)
        try:
            with self._mutex:
                self._held[pin] = pages
                _native.region_apply(*pages, True)
        except FileNotFoundError:  # the region was closed after the manager granted the pin
            raise _unmapped(pages, f"pinning {pages}") from None
        except OSError as error:
            if error.errno is None:  # from a signal handler
                raise
            raise LimitError(
                f"cannot pin {pages}: {error.strerror}. Pin fewer pages, or raise vm.max_map_count"
            ) from None

    def release(self, pin: Pin, write: bool) -> None:
        """Undo `hold`.  If this is interrupted, another call completes it."""
        if (pages := self._granted.get(pin)) is None:
            return  # it has ended, or the node was closed in the meantime
        with self._mutex:
            self._held.pop(pin, None)
            with contextlib.suppress(FileNotFoundError):  # the region was closed in the meantime
                for page, count in self._uncovered(pages):
                    _native.region_apply(pages.region, page, count, False)
                for held in list(self._held.values()):  # a signal handler may have pinned some of them again
                    if held.region == pages.region and held.page < pages.end and pages.page < held.end:
                        _native.region_apply(*held, True)

        def ended(_: object) -> None:
            self._granted.pop(pin, None)

        what = f"unpinning {pages}"
        try:
            calls.ask(Op.UNPIN, *pages, int(write), what=what, brief=True, granted=ended, undo=ended)
        except DSMError:
            ended(None)
            raise

    def _uncovered(self, pages: PageRange) -> list[tuple[int, int]]:
        """Return the parts of `pages` that no other pin covers, as (first page, number of pages)."""
        runs, page, end = [], pages.page, pages.end
        for other in sorted(held for held in list(self._held.values()) if held.region == pages.region):
            if other.page > page:
                runs.append((page, min(other.page, end) - page))
            page = max(page, other.end)
            if page >= end:
                return runs
        return [*runs, (page, end - page)]


@public
class Pin:
    """Keeps pages on this node during a ``with`` block; `Node.pin` returns it."""

    def __init__(
        self, table: PinTable, array: Any, pages: PageRange | None, write: bool, forbids_acquire: bool
    ) -> None:
        self._table = table
        #: True if the region has ``consistency="release"``.  An acquire would have to invalidate the pinned
        #: pages.
        self._forbids_acquire = forbids_acquire
        self._array = array
        self._pages = pages
        self._write = write
        self._holding = False
        #: The pins of the thread that entered the block.  Another thread may exit it by resuming a generator.
        self._thread_pins: set[object] = set()

    def __enter__(self) -> Any:
        if self._holding:
            raise UsageError("cannot enter the same pin twice. Call node.pin() again to create another one")
        self._thread_pins = calls.pins.held
        try:
            if self._pages is not None:
                if not _native.lib.dsm_worker_lost():  # the manager cannot tell that a packed region is gone
                    check_not_stale(np.asarray(self._array), "pin")
                self._table.hold(self, self._pages, self._write)
        except BaseException:
            with contextlib.suppress(DSMError, OSError):
                self._table.release(self, self._write)
            raise
        if self._forbids_acquire:
            self._thread_pins |= {self}  # no call, so Ctrl-C cannot interrupt it
        self._holding = True
        return self._array

    @always_runs
    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._holding = False
        self._thread_pins -= {self}
        try:
            self._table.release(self, self._write)
        finally:
            self._table.release(self, self._write)  # after Ctrl-C, other nodes would wait for the pages
