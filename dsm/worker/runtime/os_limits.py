"""Finds out which limit of the process or the machine caused an error such as "Cannot allocate memory".

The error code does not say which limit was reached, so these functions compare the use of each resource with
its limit.
"""

import errno
import functools
import resource

from dsm.system.processes import proc

#: If a process can create fewer than this many new memory maps, their limit is the likely cause of an error.
_SPARE_MAPS = 64
#: Size of a thread's stack in bytes if RLIMIT_STACK is unlimited.
_STACK_BYTES = 8 << 20
_PAGE = resource.getpagesize()
#: Indexes of fields in /proc/self/statm, whose values are in pages.
_TOTAL, _DATA = 0, 5


def is_limit_error(error: OSError | MemoryError | RuntimeError) -> bool:
    """Return whether an error means that a system limit was reached."""
    if isinstance(error, OSError):
        return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN)
    return isinstance(error, MemoryError) or "new thread" in str(error)


def explain(error: OSError | MemoryError | RuntimeError) -> str:
    """Return a message that says which limit caused `error`, and what to do about it."""
    if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
        return explain_descriptors()
    if isinstance(error, RuntimeError):  # there was no memory for a thread's stack
        stack, _ = resource.getrlimit(resource.RLIMIT_STACK)
        return explain_memory(_STACK_BYTES if stack == resource.RLIM_INFINITY else stack)
    return explain_memory(0)


def explain_descriptors() -> str:
    """Return a message explaining that this process has too many open files, and what to do about it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (
        f"this process has {soft} open files, as many as RLIMIT_NOFILE allows. Close some, or raise `ulimit "
        f"-n` (to {hard} at most)"
    )


def explain_memory(needed: int) -> str:
    """Return a message that says why `needed` more bytes cannot be mapped, and what to do about it."""
    maps, most = proc.count_mappings(), proc.max_map_count()
    if maps > most - _SPARE_MAPS:
        maps = min(maps, most)  # /proc also lists [vsyscall], which the kernel does not count
        return (
            f"this process has {maps} of the {most} memory maps that vm.max_map_count allows. Destroy some "
            f"arrays, use a larger page_size=, or run `sysctl vm.max_map_count={4 * most}`"
        )
    addresses, _ = resource.getrlimit(resource.RLIMIT_AS)
    used = _used(_TOTAL)
    if addresses != resource.RLIM_INFINITY and used + needed > addresses:
        return (
            f"it needs {needed} bytes of address space, but this process already uses {used} of the "
            f"{addresses} that RLIMIT_AS allows (dsm maps a region twice). Make it smaller, or raise "
            "`ulimit -v`"
        )
    data, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if data != resource.RLIM_INFINITY:
        return (
            f"this process already uses {_used(_DATA)} of the {data} bytes of private memory that "
            "RLIMIT_DATA allows. Raise `ulimit -d`"
        )
    available = proc.memory()["MemAvailable"]
    return (
        f"it needs {needed} bytes, but only {available} bytes of memory are available. Make it "
        "smaller, or free memory"
    )


@functools.cache
def machine_memory() -> int:
    """Return the total size of this machine's memory and swap in bytes."""
    found = proc.memory()
    return found["MemTotal"] + found["SwapTotal"]


def _used(field: int) -> int:
    with open("/proc/self/statm", "rb", buffering=0) as file:  # memory is short
        return int(file.read().split()[field]) * _PAGE
