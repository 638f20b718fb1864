"""Checks whether a region fits within the system's limits, and explains which resource is exhausted."""

import errno
import os
import resource

from dsm.base.types import RegionInfo
from dsm.errors import LimitError
from dsm.system.processes import proc

#: Bytes of the manager's tables for each page.  Every consistency model needs the page's state, owner,
#: copyset, three counters and wanted level.  `release` adds its writers, and `bounded` its
#: expiry.  The record of a copy is small beside its frame, and does not count.
_PAGE_ENTRY_BYTES = {"sequential": 15, "release": 25, "bounded": 31}
#: Page tables up to this size are allocated without checking the available memory.
_SMALL_BYTES = 16 * 1024 * 1024
_NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)


def _available_bytes() -> int:
    return proc.memory()["MemAvailable"]


def _table_bytes(region: RegionInfo) -> int:
    return _PAGE_ENTRY_BYTES[region.options.consistency] * region.pages


def check_region(region: RegionInfo, node: int) -> None:
    """Check that this node's machine has enough memory for the page tables of a region.

    Raises
    ------
    LimitError
        The page tables need more memory than is available.
    """
    tables = _table_bytes(region)
    if tables <= _SMALL_BYTES:
        return
    available = _available_bytes()
    if tables > available:
        raise LimitError(
            f"cannot create a region of {region.size} bytes in pages of {region.options.page_size}: its page "
            f"tables need {tables} bytes on every node, and the machine of node {node} has only {available} "
            "bytes available (MemAvailable). Choose a larger page_size, or a smaller region."
        )


def region_shortage(
    region: RegionInfo, node: int, kept: int, error: OSError | MemoryError, spill: str | None
) -> str:
    """Explain why this node, which has `kept` regions, cannot add another one."""
    what = f"node {node} cannot add a region of {region.size} bytes (regions so far: {kept})"
    if isinstance(error, OSError) and error.errno in _NO_DESCRIPTORS:
        return (
            f"{what}: {error.strerror}. Each region needs {'four' if spill else 'three'} descriptors in the "
            f"manager, whose limit is {_descriptors()}. Destroy regions, or start the manager under a "
            "higher `ulimit -n`."
        )
    if _exceeds_file_limit(error):
        return f"{what}: {_explain_file_limit('its file')}"
    if spill and isinstance(error, OSError) and error.errno != errno.ENOMEM:
        return (
            f"{what}: cannot create its file in {spill!r}: {error.strerror}. Check that the directory of "
            "--spill exists, has free space and allows files of this size."
        )
    tables = _table_bytes(region)
    return (
        f"{what}: {_reason(error)}. Its manager needs {region.size + tables} bytes of address space for the "
        f"region, {tables} of them for page tables. Its limits are {_address_limits()}. Make the region "
        "smaller, choose a larger page_size, or start the manager under a higher `ulimit -v` or `-d`."
    )


def shortage(error: OSError | MemoryError) -> str:
    """Explain which resource of this manager is exhausted, and what to do."""
    if isinstance(error, OSError) and error.errno in _NO_DESCRIPTORS:
        return (
            f"the manager of this node has too few descriptors: {error.strerror}. Its limit is "
            f"{_descriptors()}; each region needs three and each worker four. Use fewer, or start the "
            "manager under a higher `ulimit -n`."
        )
    if isinstance(error, OSError) and error.errno == errno.ETOOMANYREFS:
        return (
            f"the manager of this node cannot pass descriptors to this process: more than {_descriptors()} "
            "descriptors of this user are waiting in local sockets. Continue or end stopped processes and "
            "try again, or start the manager under a higher `ulimit -n`."
        )
    if _exceeds_file_limit(error):
        return _explain_file_limit("a memory file of this node's manager")
    if isinstance(error, OSError) and error.errno != errno.ENOMEM:
        return f"the manager of this node failed: {error}"
    return (
        f"the manager of this node has too little memory: {_reason(error)}. Its limits are "
        f"{_address_limits()}. Make regions smaller, or start the manager under a higher `ulimit -v` or `-d`."
    )


def _reason(error: OSError | MemoryError) -> str:
    return str(os.strerror(errno.ENOMEM) if isinstance(error, MemoryError) else error.strerror)


def _exceeds_file_limit(error: OSError | MemoryError) -> bool:
    is_too_large = isinstance(error, OSError) and error.errno == errno.EFBIG
    return is_too_large and _file_bytes() != resource.RLIM_INFINITY


def _explain_file_limit(file: str) -> str:
    return (
        f"{file} would exceed RLIMIT_FSIZE ({_file_bytes()} bytes). "
        "Start the manager under a higher `ulimit -f`."
    )


def _file_bytes() -> int:
    return resource.getrlimit(resource.RLIMIT_FSIZE)[0]


def _descriptors() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def _address_limits() -> str:
    limits = {"RLIMIT_AS": resource.RLIMIT_AS, "RLIMIT_DATA": resource.RLIMIT_DATA}
    bounds = {name: resource.getrlimit(limit)[0] for name, limit in limits.items()}
    return ", ".join(
        f"{name} {'unlimited' if bound == resource.RLIM_INFINITY else f'{bound} bytes'}"
        for name, bound in bounds.items()
    )
