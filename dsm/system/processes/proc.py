"""Reads information about processes, their descriptors, local sockets and memory from ``/proc``."""

import contextlib
import errno
import os
from collections.abc import Iterator
from typing import NamedTuple

_TICKS = os.sysconf("SC_CLK_TCK")
#: The kernel's process flags PF_EXITING and PF_FORKNOEXEC.
_EXITING = 0x4
_FORKED = 0x40
#: The personality flag ADDR_NO_RANDOMIZE.
_NOT_RANDOMIZED = 0x40000
#: The fixed inode of the host's PID namespace.
_HOST_PID_NAMESPACE = 0xEFFFFFFC


class ProcessState(NamedTuple):
    """The state of a process."""

    #: R: running, S: sleeping, D: waiting in the kernel, T: stopped, t: stopped by a debugger, Z: zombie.
    #: Empty if there is no such process.
    letter: str
    cpu_s: float
    parent: int


def process_state(pid: int) -> ProcessState:
    """Return the state of a process; its letter is empty if there is no such process."""
    # The second field, the program's name, can contain spaces and parentheses, so parse only what follows it.
    fields = _read(pid, "stat").rpartition(b")")[2].split()
    if not fields:
        return ProcessState("", 0.0, 0)
    return ProcessState(fields[0].decode(), (int(fields[11]) + int(fields[12])) / _TICKS, int(fields[1]))


def work_done(pid: int) -> int:
    """Return a number that grows when a process computes or loads memory: its clock ticks and page faults."""
    return sum(map(int, _read(pid, "stat").rpartition(b")")[2].split()[7:15]))


def runnable_ns(pid: int) -> int:
    """Return how long a process's main thread has waited for a processor; 0 if that is unknown."""
    try:
        return int(_read(pid, "schedstat").split()[1])
    except OSError, IndexError:
        return 0


def is_exiting(pid: int) -> bool:
    """Return whether a process has begun to exit.  Its sockets close before its parent gets its status."""
    fields = _read(pid, "stat").rpartition(b")")[2].split()
    return bool(fields and int(fields[6]) & _EXITING)


class Origin(NamedTuple):
    """How a process was started."""

    pid: int
    parent: int
    #: The first 15 bytes of the program's name.
    name: str
    #: The start time, in clock ticks since boot.
    started: int
    #: True if the process has not called exec since it was forked.
    is_fork: bool
    #: Address of the process's stack, which fork preserves; 0 if this process may not inspect it.
    stack: int


def origin(pid: int | str) -> Origin | None:
    """Return the origin of a process or of ``self``; None if it has exited or is hidden."""
    head, _, tail = _read(pid, "stat").decode(errors="replace").rpartition(")")
    if not head:
        return None
    number, _, name = head.partition(" (")
    parent, flags, started, stack = (int(tail.split()[index]) for index in (1, 6, 19, 25))
    return Origin(int(number), parent, name, started, bool(flags & _FORKED), stack)


def lineage(pid: int | str) -> list[Origin]:
    """Return a process and its visible ancestors, nearest first."""
    found = []
    while process := origin(pid):
        found.append(process)
        pid = process.parent
    return found


def executable(pid: int) -> str:
    """Return the path of a process's program, or "" if it cannot be read."""
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{pid}/exe")
    return ""


def in_pid_namespace() -> bool:
    """Return whether this process is in a PID namespace other than the host's."""
    with contextlib.suppress(OSError):
        return os.stat("/proc/self/ns/pid").st_ino != _HOST_PID_NAMESPACE
    return False


def in_other_network(pid: int) -> bool:
    """Return whether a process is known to be in a different network namespace from this process."""
    with contextlib.suppress(OSError):  # unlike ns/net, this file is visible from other user namespaces
        if not os.path.samefile(f"/proc/{pid}/net/unix", "/proc/self/net/unix"):
            # Under gVisor, even two paths to the same namespace differ.
            return os.path.samefile("/proc/thread-self/net/unix", "/proc/self/net/unix")
    return False


def has_random_stack() -> bool:
    """Return whether the kernel chose the address of this process's stack at random."""
    personality = int(_read("self", "personality") or b"0", 16)
    return not personality & _NOT_RANDOMIZED and _read("sys", "kernel/randomize_va_space").strip() != b"0"


def outer_user() -> int:
    """Return the user id that this process has outside its user namespace."""
    user = os.geteuid()
    for line in _read("self", "uid_map").splitlines():
        inside, outside, count = map(int, line.split())
        if inside <= user < inside + count:
            return outside + user - inside
    return user


def is_alive(pid: int) -> bool:
    """Return True if a process exists and is not a zombie."""
    return process_state(pid).letter not in ("", "Z", "X")


def processes() -> Iterator[int]:
    """Yield the ids of all processes, including zombies."""
    return (int(entry) for entry in os.listdir("/proc") if entry.isdigit())


def children(pid: int) -> list[Origin]:
    """Return the children of a process."""
    return [each for each in map(origin, processes()) if each and each.parent == pid]


class Task(NamedTuple):
    """A child of a launcher's daemon."""

    pid: int
    #: The value of the launcher's variable; None if the process lacks it.
    rank: str | None
    #: False if the process belongs to another job of the same daemon.
    is_of_job: bool
    #: True until the process calls exec.  It still has the daemon's variables.
    is_fork: bool
    #: True if its variables are unreadable, or were cleared.
    is_hidden: bool


def tasks(daemon: int, variable: str) -> Iterator[Task]:
    """Yield the children of a launcher's daemon, which passes each rank its number in `variable`."""
    for child in children(daemon):
        variables = environment(child.pid)
        is_of_job = variables.get("PMIX_NAMESPACE") == os.environ.get("PMIX_NAMESPACE")
        yield Task(child.pid, variables.get(variable), is_of_job, child.is_fork, "PATH" not in variables)


def environment(pid: int) -> dict[str, str]:
    """Return the variables with which a process was started; none if they cannot be read."""
    entries = os.fsdecode(_read(pid, "environ")).split("\0")
    return dict(entry.partition("=")[::2] for entry in entries if entry)


def is_confined(pid: int) -> bool:
    """Return whether a process belongs to this user but hides its variables, as in another user namespace."""
    with contextlib.suppress(OSError):
        try:
            os.close(os.open(f"/proc/{pid}/environ", os.O_RDONLY))
        except PermissionError:
            return os.stat(f"/proc/{pid}/environ").st_uid == os.geteuid()
    return False


def command_line(pid: int) -> list[str]:
    """Return the command line of a process, or an empty list if there is no such process."""
    text = _read(pid, "cmdline").decode("utf-8", "replace")
    return text.removesuffix("\0").split("\0") if text else []


def descriptors(pid: int | str) -> set[str]:
    """Return the targets of a process's open descriptors, or at least those that this process can read.

    `pid` may also be ``self``.
    """
    found: set[str] = set()
    with contextlib.suppress(OSError):
        for number in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):  # the descriptor has been closed in the meantime
                found.add(os.readlink(f"/proc/{pid}/fd/{number}"))
    return found


def manager_sockets(pid: int | str = "self") -> dict[str, str]:
    """Return the managers' sockets in a process's network namespace: name (``@dsm-…``) -> inode."""
    found = {}
    for line in _read(pid, "net/unix").decode(errors="replace").split("\n"):
        fields = line.split()
        if len(fields) >= 8 and fields[7].startswith("@dsm-"):
            found[fields[7]] = fields[6]
    return found


def count_mappings() -> int:
    """Return the number of this process's memory maps.  This needs no buffer, because memory may be short."""
    with open("/proc/self/maps", "rb", buffering=0) as file:
        return sum(part.count(b"\n") for part in iter(lambda: file.read(256), b""))


def mappings(pid: int | str = "self") -> Iterator[tuple[int, int, str]]:
    """Yield the first address, end address and name of each memory map of a process.

    The name is empty if the map has none.
    """
    with open(f"/proc/{pid}/maps", errors="replace") as lines:
        for line in lines:
            span, _, _, _, _, *name = line.split(None, 5)
            low, high = span.split("-")
            yield int(low, 16), int(high, 16), name[0].strip() if name else ""


def memory() -> dict[str, int]:
    """Return the values of ``/proc/meminfo`` in bytes, by name: MemTotal, MemAvailable, SwapTotal, …"""
    with open("/proc/meminfo") as lines:
        words = (line.split() for line in lines)
        return {name.rstrip(":"): int(count) * 1024 for name, count, *unit in words if unit}


def max_map_count() -> int:
    """Return the maximum number of memory maps that a process can have."""
    with open("/proc/sys/vm/max_map_count", "rb", buffering=0) as file:  # memory may be short
        return int(file.read())


def _read(pid: int | str, name: str) -> bytes:
    """Return the contents of ``/proc/<pid>/<name>``, or b"" if the process has exited or may not be read."""
    try:
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read()
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):  # out of descriptors; the process may still exist
            raise
        return b""


def host_identity() -> str:
    """Return a string that identifies the running kernel, even across containers."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read().strip()
    except OSError:
        return os.uname().nodename
