"""Finds out how much memory and how many processors this process's machine or cgroup has.

Both versions of cgroups are supported.  The limit of any ancestor applies too, so the lowest one counts.
With ``vm.overcommit_memory=2``, the kernel refuses new frames at its commit limit, even if memory is free.
"""

import contextlib
import functools
import math
import os
import re
from collections.abc import Iterator
from typing import NamedTuple

#: Files that can limit a cgroup.  Above ``memory.high``, the kernel slows processes to a crawl.
_LIMIT_FILES = ("memory.max", "memory.high", "memory.limit_in_bytes")
#: Estimated private memory of a manager or worker that has imported numpy.
PROCESS_BYTES = 32 << 20


class Capacity(NamedTuple):
    """The memory that this process shares with the other processes of its machine or cgroup."""

    total: int
    #: The directory of the cgroup that sets `total`; empty if the machine does.
    cgroup: str = ""
    #: The mount point of the proc file system.
    proc: str = "/proc"
    #: The machine's swap space; 0 if a cgroup sets `total`.
    swap: int = 0
    #: With strict overcommit, the bytes that could still be committed when this capacity was found.
    uncommitted: int | None = None

    def share(self, nodes: int, workers: int) -> int:
        """Return the default limit for each of `nodes` nodes that have `workers` workers each."""
        part = (self.total + self.swap) // nodes
        if self.uncommitted is not None:
            part = min(part, self.uncommitted // nodes)
        # Forked workers share most of their memory, so the estimate must not use up the whole part.
        return max(part * 9 // 10 - (1 + workers) * PROCESS_BYTES, part // 4)

    def available(self) -> int:
        """Return how many bytes are free, or hold cached files that the kernel can drop."""
        machine = _numbers(f"{self.proc}/meminfo").get("MemAvailable", self.total >> 10) << 10
        if self.uncommitted is not None:
            machine = min(machine, _uncommitted(self.proc))
        if not self.cgroup:
            return machine
        used = _read(f"{self.cgroup}/memory.current") or _read(f"{self.cgroup}/memory.usage_in_bytes")
        stat = _numbers(f"{self.cgroup}/memory.stat")
        cached = sum(stat.get(f"total_{key}", stat.get(key, 0)) for key in ("active_file", "inactive_file"))
        return max(0, min(machine, self.total - int(used or 0) + cached))

    def stalled_s(self) -> float | None:
        """Return the total time for which processes have waited for memory (PSI); None if it is unknown."""
        text = self.cgroup and _read(f"{self.cgroup}/memory.pressure")
        match = re.match(r"some .*total=(\d+)", text or _read(f"{self.proc}/pressure/memory"))
        return int(match[1]) / 1e6 if match else None

    def cgroup_id(self) -> int:
        """Return a number that identifies the cgroup on this machine, even across containers; 0 for none."""
        with contextlib.suppress(OSError):
            return os.stat(self.cgroup).st_ino
        return 0


def find_capacity(proc: str = "/proc") -> Capacity:
    """Return the machine's memory, or that of the most restrictive cgroup if it has less."""
    total, cgroup = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), ""
    for directory in memory_cgroups(proc):
        limits = [int(text) for name in _LIMIT_FILES if (text := _read(f"{directory}/{name}")).isdecimal()]
        # Version 1 also reveals the limits of ancestors that are hidden from a container.
        if inherited := _numbers(f"{directory}/memory.stat").get("hierarchical_memory_limit"):
            limits.append(inherited)
        if limits and min(limits) <= total:
            total, cgroup = min(limits), directory
    swap = 0 if cgroup else _numbers(f"{proc}/meminfo").get("SwapTotal", 0) << 10
    return Capacity(total, cgroup, proc, swap, _uncommitted(proc) if overcommit_is_strict(proc) else None)


@functools.cache
def overcommit_is_strict(proc: str = "/proc") -> bool:
    """Return whether the kernel enforces its commit limit."""
    return _read(f"{proc}/sys/vm/overcommit_memory") == "2"


def _uncommitted(proc: str) -> int:
    numbers = _numbers(f"{proc}/meminfo")
    # The kernel withholds up to this much from the processes of ordinary users.
    reserve = sum(int(_read(f"{proc}/sys/vm/{who}_reserve_kbytes") or 0) for who in ("admin", "user"))
    return max(0, numbers["CommitLimit"] - numbers["Committed_AS"] - reserve) << 10


def processor_count(proc: str = "/proc") -> int:
    """Return how many processors this process can keep busy, given its affinity and any CPU quota."""
    count = len(os.sched_getaffinity(0))
    for directory in _cgroups("cpu", proc):
        quota, _, period = _read(f"{directory}/cpu.max").partition(" ")
        if not quota:
            quota, period = (_read(f"{directory}/cpu.cfs_{name}_us") for name in ("quota", "period"))
        if quota.isdecimal() and period.isdecimal():  # "max" and -1 mean no quota
            count = min(count, math.ceil(int(quota) / int(period)))
    return count


def memory_cgroups(proc: str = "/proc") -> Iterator[str]:
    """Yield the directories of this process's memory cgroup and of its visible ancestors, nearest first."""
    return _cgroups("memory", proc)


def _cgroups(controller: str, proc: str) -> Iterator[str]:
    paths = {}
    for line in _read(f"{proc}/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        paths.update(dict.fromkeys(controllers.split(","), path))
    path = paths.get(controller) or paths.get("", "/")
    kind = rf"cgroup \S+ \S*\b{controller}\b" if controller in paths else "cgroup2 "
    mounts = re.findall(rf"^\S+ \S+ \S+ (\S+) (\S+) .* - {kind}", _read(f"{proc}/self/mountinfo"), re.M)
    for mount in reversed(mounts):  # a later mount hides an earlier one
        root, point = (re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), each) for each in mount)
        if (parts := _below_mount(path, root, point)) is not None:
            yield from (os.path.join(point, *parts[:depth]) for depth in range(len(parts), -1, -1))
            return


def _below_mount(path: str, root: str, point: str) -> list[str] | None:
    """Return the names that lead from a mount of the cgroup `root` to `path`; None if it is outside."""
    parts, above = ([part for part in each.split("/") if part] for each in (path, root))
    while parts and above and parts[0] == above[0]:
        del parts[0], above[0]
    if ".." in parts or set(above) - {".."}:
        return None
    if not above:
        return parts
    import glob  # rarely needed

    # The mount starts above this cgroup namespace, and the kernel hides the names in between.
    pattern = os.path.join(*["*"] * len(above), *map(glob.escape, parts), "cgroup.procs")
    for found in glob.iglob(pattern, root_dir=point, include_hidden=True):
        if str(os.getpid()) in _read(f"{point}/{found}").split():
            return found.split("/")[:-1]
    return []


def _numbers(path: str) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"^(\w+):? +(\d+)", _read(path), re.M)}


def _read(path: str) -> str:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return os.fsdecode(file.read()).strip()
    return ""
