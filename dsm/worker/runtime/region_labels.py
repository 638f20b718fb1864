"""Remembers the names of regions for error messages, and which regions are leases.

When an access to a closed region fails, the error contains only the region's number.  This module therefore
remembers regions for as long as they have views.
"""

from collections import OrderedDict

from dsm import _native, errors
from dsm.base.types import RegionInfo
from dsm.errors import LeaseExpiredError, NotPermittedError
from dsm.protocol.memory.arenas import bin_bytes

#: For messages that say why a lease cannot be used.
LEASE_IS_OVER = "expired or was released, and its memory is gone. Take a new lease, and renew it in time"

#: Names of regions by number; None for anonymous regions.
_names: dict[int, str | None] = {}
#: Lease ids by region number, for all regions that are or were leases.
_leases: dict[int, str] = {}
#: Paths by region number, for regions that read their pages from a file.
_sources: dict[int, str] = {}
#: Ranks by region number, for regions with a single writer.
_writers: dict[int, int] = {}
#: The size of each arena's bins, and the packed regions by address.
_bin_bytes: dict[int, int] = {}
_packed: dict[int, RegionInfo] = {}
#: The regions that this process has closed and not opened since.
_closed: dict[int, None] = {}
#: The latest regions to have lost their last view, oldest first.  Errors and answers may still refer to them.
_unreachable: OrderedDict[int, None] = OrderedDict()
_MAX_UNREACHABLE = 256


class ClosedError(errors.ClosedError, errors.UnknownNameError):
    """A call got a stale view or reference.  It is closed, and its name is no longer known."""


def _forget(number: int) -> None:
    for table in (_names, _leases, _sources, _writers, _bin_bytes, _closed, _unreachable):
        table.pop(number, None)


def note_opened(number: int, name: str | None) -> None:
    """Remember a region that is about to be mapped."""
    _forget(number)  # another cluster may have used the number
    _names[number] = name


def note_packed(region: RegionInfo) -> None:
    """Remember where a packed region is."""
    _bin_bytes[region.arena] = bin_bytes(region.options)
    _packed[region.address] = region


def find(address: int) -> tuple[int, int] | None:
    """Return (region, offset) if `address` is in a region of this process: open or closed, packed or not."""
    found = _native.region_find(address)
    if found and (size := _bin_bytes.get(found[0])):
        offset = found[1] % size
        if region := _packed.get(address - offset):
            return region.region, offset
    return found


def unpack_error(error: _native.PageError) -> _native.PageError:
    """Make an error in an arena refer to the packed region and its page."""
    number, offset = find(error.address) or (0, 0)
    region = _packed.get(error.address - offset)
    if region is None or region.region != number:
        return error
    return error._replace(region=number, page=offset // region.options.page_size)


def note_writer(number: int, rank: int) -> None:
    """Remember that only one rank may write to a region."""
    _writers[number] = rank


def note_source(number: int, path: str) -> None:
    """Remember that a region reads its pages from a file."""
    _sources[number] = path


def note_lease(number: int, lease: str) -> None:
    """Remember that a region contains the lease with that id."""
    _leases[number] = lease


def note_closed(number: int) -> None:
    """Remember that this process has closed a region."""
    _closed[number] = None


def note_unreachable(region: RegionInfo) -> None:
    """Forget a closed region soon, because this process has no view of it."""
    if _packed.get(region.address) == region:
        del _packed[region.address]
    _unreachable[region.region] = None
    if len(_unreachable) > _MAX_UNREACHABLE:
        _forget(next(iter(_unreachable)))


def forget_lease(number: int) -> None:
    """Forget that a region is a lease, because the node was closed and the lease may still be alive."""
    _leases.pop(number, None)


def was_closed(number: int) -> bool:
    """Return whether this process has closed that region and has not opened it since."""
    return number in _closed


def name_of(number: int) -> str | None:
    """Return the name of a region; None if it is anonymous or unknown to this process."""
    return _names.get(number)


def label(number: int) -> str:
    """Return a region's label for error messages, such as ``region 'grid'``."""
    lease = _leases.get(number)
    if lease is not None:
        return f"lease {lease}"
    name = name_of(number)
    if name is not None:
        return f"region {name!r}"
    return f"anonymous region {number}" if number in _names else f"region {number}"


def store_refused(
    number: int, action: str = "write to", advice: str = "Write to it there, or work on a copy"
) -> NotPermittedError:
    """Return the error for an attempt to change a region that this process may only read."""
    return NotPermittedError(
        f"cannot {action} {label(number)}: it is read-only except in the main process of rank "
        f"{_writers.get(number, '?')}. {advice}"
    )


def source_remark(number: int) -> str:
    """Return a sentence to append to the `ClosedError` of a loaded region; empty for other regions."""
    if number not in _sources:
        return ""
    return f". dsm destroys a loaded array if its file, {_sources[number]!r}, is modified or cannot be read"


def is_lease(number: int) -> bool:
    """Return whether a region is a lease, or was one at any time since this process attached."""
    return number in _leases


def lease_over(number: int) -> LeaseExpiredError | None:
    """Return the error to raise for a closed region if it was a lease, or None."""
    lease = _leases.get(number)
    return None if lease is None else LeaseExpiredError(f"lease {lease} {LEASE_IS_OVER}")
