"""Checks this machine's capabilities and resource limits for ``dsm doctor``.

Each check yields one or more findings and changes nothing.
"""

import ctypes
import errno
import itertools
import os
import platform
import resource
import shutil
import statistics
import sys
import sysconfig
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from dsm.base import limits
from dsm.base.settings import settings
from dsm.base.units import show_bytes
from dsm.system.capacity import find_capacity, processor_count
from dsm.system.processes import proc

OK, NOTE, BAD = "ok", "note", "BAD"

_BUILD = "pip install --force-reinstall --no-deps ."
_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_UFFD_USER_MODE_ONLY = 1
_CLOCKS = "/sys/devices/system/clocksource/clocksource0"
#: A clock source counts as slow if reading it takes longer than this.
_SLOW_CLOCK_NS = 500
#: Number of page faults to measure.
_PROBES = 200
#: The recommended value of vm.max_map_count.
_MANY_MAPS = 1 << 20
#: A manager needs `_MIN_FILES` descriptors to start, and soon runs out with fewer than `_FEW_FILES`.
_MIN_FILES, _FEW_FILES = 64, 1024
_LITTLE_MEMORY = 256 * 2**20


class Finding(NamedTuple):
    """The result of a check."""

    #: `OK`, `NOTE` (a program may hit this limit) or `BAD` (dsm will not work until this is fixed).
    verdict: str
    text: str
    #: A command that solves the problem; empty if there is none.
    fix: str = ""


def read(path: str) -> str:
    """Return the stripped contents of a file in /proc or /sys, or "" if it cannot be read."""
    try:
        return Path(path).read_text(errors="replace").strip()
    except OSError:
        return ""


# -- kernel and hardware ---------------------------------------------------------------------------------


def kernel() -> Iterator[Finding]:
    """Check the system, the processor and the system calls that dsm needs."""
    machine = platform.machine()
    supported = sys.platform == "linux" and machine in ("x86_64", "aarch64")
    yield Finding(
        OK if supported else BAD,
        f"{platform.system()} {platform.release()} on {machine}"
        + ("" if supported else ": dsm needs Linux on x86-64 or aarch64"),
    )
    if limits.OS_PAGE_BYTES > limits.MIN_PAGE_BYTES:
        yield Finding(NOTE, f"OS pages have {limits.OS_PAGE_BYTES} bytes: a smaller page_size= is rounded up")
    try:
        os.close(os.pidfd_open(os.getpid()))
    except OSError as error:
        yield Finding(OK, f"pidfd_open is not available ({error.strerror}); threads watch processes instead")
    try:
        os.close(os.memfd_create("dsm-doctor", os.MFD_CLOEXEC))
    except OSError as error:
        forbidden = read("/proc/sys/vm/memfd_noexec") == "2"
        fix = "sudo sysctl -w vm.memfd_noexec=1" if forbidden else ""
        yield Finding(BAD, f"memfd_create does not work: {error.strerror}", fix)


def processors() -> Iterator[Finding]:
    """Check how many processors this process may use."""
    usable = processor_count()
    yield Finding(
        OK if usable > 1 else NOTE,
        f"{usable} processors: a node's manager uses one of them while it serves pages",
    )


def pager() -> Iterator[Finding]:
    """Check that a page fault can be handled, and measure how long it takes."""
    try:
        from dsm import _native
    except ImportError as error:
        yield Finding(BAD, f"the C shim is not built for this Python: {error}", _BUILD)
        return
    try:
        samples = _native.probe_fault(_PROBES)
    except OSError as error:
        yield Finding(BAD, f"a page fault cannot be handled: {error}")
    else:
        median = statistics.median(samples) / 1000
        yield Finding(OK, f"signals: a page fault is handled in {median:.1f} µs; dsm uses this")
        yield from _write_faults()
    yield Finding(OK, f"userfaultfd: {userfaultfd()}; dsm does not need it")


def _write_faults() -> Iterator[Finding]:
    """Check that the fault handler can tell a write from a read."""
    from dsm._native import lib

    access = lib.dsm_probe_write()
    if access == lib.ACCESS_UNKNOWN:
        yield Finding(NOTE, "this kernel does not mark faults as writes: a write to a new page faults twice")
    elif access != lib.ACCESS_WRITE:
        yield Finding(
            BAD,
            "this kernel misreports write faults, so the fault handler would loop forever. Run dsm outside "
            "this sandbox or emulator",
        )


def userfaultfd() -> str:
    """Describe whether this process can use userfaultfd."""
    number = _USERFAULTFD.get(platform.machine())
    if number is None:
        return "unknown on this processor"
    libc = ctypes.CDLL(None, use_errno=True)
    fd = libc.syscall(number, os.O_CLOEXEC | _UFFD_USER_MODE_ONLY)
    if fd >= 0:
        os.close(fd)
        return "available for faults in user mode"
    reason = ctypes.get_errno()
    if reason == errno.ENOSYS:
        return "not supported by this kernel"
    return f"not available ({os.strerror(reason)})"


def compiler() -> Iterator[Finding]:
    """Check for the tools that build the C shim; an installed dsm does not need them."""
    found = shutil.which(os.environ.get("CC", "").split(" ")[0] or "cc") or shutil.which("gcc")
    if not found:
        yield Finding(NOTE, "no C compiler: only building dsm needs one", "sudo apt install gcc")
    header = Path(sysconfig.get_path("include"), "Python.h")
    if not header.exists():
        package = f"python{sysconfig.get_python_version()}-dev"
        yield Finding(NOTE, "no Python.h: only building dsm needs it", f"sudo apt install {package}")
    if found and header.exists():
        yield Finding(OK, f"{Path(found).name} and Python.h are installed: dsm can be built")


def clock() -> Iterator[Finding]:
    """Check that the clock is monotonic and fast."""
    readings = [time.monotonic_ns() for _ in range(10_000)]
    steps = [later - earlier for earlier, later in itertools.pairwise(readings)]
    if min(steps) < 0:
        yield Finding(BAD, "the monotonic clock goes backwards: deadlines and hold times cannot work")
        return
    cost = statistics.median(steps)
    source = read(f"{_CLOCKS}/current_clocksource")
    has_tsc = "tsc" in read(f"{_CLOCKS}/available_clocksource").split() and source != "tsc"
    slow = cost > _SLOW_CLOCK_NS
    yield Finding(
        NOTE if slow else OK,
        f"reading the monotonic clock ({source or 'unknown source'}) takes {cost:.0f} ns; "
        "the clocks of different nodes may differ",
        f"echo tsc | sudo tee {_CLOCKS}/current_clocksource" if slow and has_tsc else "",
    )


# -- limits ----------------------------------------------------------------------------------------------


def memory_maps() -> Iterator[Finding]:
    """Check vm.max_map_count."""
    text = read("/proc/sys/vm/max_map_count")
    if not text:
        yield Finding(NOTE, "vm.max_map_count cannot be read")
        return
    count = int(text)
    usable = max(0, count - limits.VMA_RESERVE) * limits.OS_PAGE_BYTES
    enough = count >= _MANY_MAPS
    yield Finding(
        OK if enough else NOTE,
        f"vm.max_map_count is {count}: each boundary between access levels uses one map. Once a worker has "
        f"touched about {show_bytes(usable)} in alternating pages, dsm must free maps, which causes extra "
        "faults. A larger page_size= needs fewer maps",
        "" if enough else f"sudo sysctl -w vm.max_map_count={_MANY_MAPS}",
    )


def files() -> Iterator[Finding]:
    """Check the limits on open files and file size.  A manager can open files up to the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = hard if hard != resource.RLIM_INFINITY else 1 << 20
    verdict = BAD if most < _MIN_FILES else NOTE if most < _FEW_FILES else OK
    yield Finding(
        verdict,
        f"ulimit -n is {soft} (at most {most}), enough for about {max(0, most - 32) // 3} regions: a manager "
        "needs 3 descriptors per region, 4 per worker and 1 for each other node",
        "" if verdict == OK else "ulimit -n 65536",
    )
    largest, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
    if largest != resource.RLIM_INFINITY:
        yield Finding(
            NOTE, f"ulimit -f is {show_bytes(largest)}: no region can be larger", "ulimit -f unlimited"
        )


def addresses() -> Iterator[Finding]:
    """Check that the range of addresses for regions is free."""
    low, high = settings.address_range
    soft, _ = resource.getrlimit(resource.RLIMIT_AS)
    if soft != resource.RLIM_INFINITY:
        yield Finding(
            NOTE,
            f"ulimit -v is {show_bytes(soft)}: regions count in full, even where they are untouched",
            "ulimit -v unlimited",
        )
    yield Finding(OK, f"regions use addresses {low:#x} to {high:#x} ({(high - low) / 2**40:g} TiB)")
    mapped = list(proc.mappings())
    taken = [each for each in mapped if each[0] < high and each[1] > low]
    if taken:
        first, last, name = taken[0]
        free = _free_address(mapped)
        yield Finding(
            BAD,
            f"part of that range is in use: {name or 'unnamed memory'} at {first:#x} to {last:#x}",
            f"export DSM_ADDRESS_LOW={free:#x}" if free < high else "",
        )


def _free_address(mapped: Iterable[tuple[int, int, str]]) -> int:
    """Return an aligned address past all mappings that start in or below the default address range."""
    ends = (last for first, last, _ in mapped if first < limits.ADDRESS_HIGH)
    unit = limits.ADDRESS_ALIGNMENT
    return (max(ends, default=limits.ADDRESS_LOW) + unit - 1) // unit * unit


def memory() -> Iterator[Finding]:
    """Check how much memory is free, and the settings that limit its use."""
    values = {}
    for line in read("/proc/meminfo").splitlines():
        name, _, rest = line.partition(":")
        values[name] = int(rest.split()[0]) * 1024
    free = values.get("MemAvailable", 0)
    yield Finding(OK if free >= _LITTLE_MEMORY else NOTE, f"{show_bytes(free)} free")
    if read("/proc/sys/vm/overcommit_memory") == "2":
        left = max(0, values.get("CommitLimit", 0) - values.get("Committed_AS", 0))
        yield Finding(
            NOTE,
            f"vm.overcommit_memory is 2: programs can allocate {show_bytes(left)} more, even if more is free",
            "sudo sysctl -w vm.overcommit_memory=0",
        )
    capacity = find_capacity()
    if capacity.cgroup:
        yield Finding(
            NOTE,
            f"this control group may use {show_bytes(capacity.total)} of memory, of which "
            f"{show_bytes(capacity.available())} is available; the pages of all its nodes count "
            "(for a container: `docker update --memory SIZE CONTAINER`)",
            "sudo systemctl set-property UNIT MemoryMax=infinity",
        )
    huge = read("/sys/kernel/mm/transparent_hugepage/shmem_enabled")
    if "[always]" in huge or "[force]" in huge:
        yield Finding(
            NOTE,
            "shared memory uses huge pages: a single page of 4 KiB takes 2 MiB of a node's memory",
            "echo never | sudo tee /sys/kernel/mm/transparent_hugepage/shmem_enabled",
        )
