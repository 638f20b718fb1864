"""Maps a region into this process, and explains why that can fail."""

import errno
import os

from dsm import _native
from dsm.base import types
from dsm.base.limits import EXPIRY_GUARD_PART
from dsm.errors import (
    AddressRangeError,
    ClosedError,
    InternalError,
    LimitError,
)
from dsm.system.processes import proc
from dsm.worker.arrays import elements
from dsm.worker.runtime import os_limits
from dsm.worker.runtime.region_labels import label
from dsm.worker.runtime.session import Descriptors


def _occupant(info: types.RegionInfo) -> str:
    """Describe the memory that already occupies a region's addresses in this process, for an error message.

    Closed regions are ignored, because a new region can replace them.
    """
    first, end = info.address, info.address + info.size
    try:
        for low, high, name in proc.mappings():
            at = max(low, first)  # the kernel may merge a closed region with the memory after it
            while at < min(high, end) and (behind := _native.lib.dsm_region_closed_end(at)):
                at = behind
            if at < min(high, end):
                ours = _native.region_find(at)
                if ours is not None:
                    return f"{label(ours[0])}, which is open, at {at:#x}"
                begins = low if at == max(low, first) else at
                return f"{name or 'anonymous memory'} at {begins:#x} to {high:#x}"
    except OSError, ValueError:
        pass
    return "other memory"


def map_region(info: types.RegionInfo, received: Descriptors) -> None:
    """Map a region at its address, and close the descriptors that were received for it."""
    frames, wanted, applied, *spill = descriptors = received.take(max(3, len(received) + received.cut))
    shift = info.options.page_size.bit_length() - 1
    try:
        _native.region_map(
            info.region, info.address, info.pages, shift,
            frames_fd=frames, wanted_fd=wanted, applied_fd=applied, spill_fd=spill[0] if spill else -1,
            expiry_guard_ns=info.options.max_staleness_ns // EXPIRY_GUARD_PART,
        )  # fmt: skip
        if info.options.consistency == "release":
            elements.start()
            if _native.lib.dsm_worker_checks_races():
                _native.lib.dsm_region_log_writes(info.region)
    except OSError as error:
        what = f"cannot map {label(info.region)} ({info.size} bytes at {info.address:#x})"
        if error.errno == errno.EEXIST:
            raise AddressRangeError(
                f"{what}: its addresses are in use in this process by {_occupant(info)}. Attach and open the "
                "region before you load the library that maps memory there, or set DSM_ADDRESS_LOW and "
                "DSM_ADDRESS_HIGH to another range for the first node"
            ) from None
        if error.errno == errno.ESRCH:
            raise ClosedError(f"{what}: this process has closed its node. Call dsm.attach()") from None
        if error.errno == errno.ENOMEM:
            needed = 2 * (info.size + info.pages)
            raise LimitError(f"{what}: {os_limits.explain_memory(needed)}") from None
        if os.fstat(frames).st_size < info.size:  # the manager truncates the files of destroyed regions
            raise ClosedError(f"{what}: it was destroyed while it was being opened. Try again") from None
        raise InternalError(f"{what}: {error}") from error
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
