"""Finds the nodes of related processes, without help from inherited environment variables.

A *program* is a main process with its forks and pool workers.  The address of its node is derived from the
main process, so every process in the program computes the same address, no matter when it started.  In
addition, each attached process publishes its `Place` as the name of an empty memory file, which its
descendants read from ``/proc``.
"""

import contextlib
import itertools
import os
import re
import sys
from _blake2 import blake2s  # hashlib would also load OpenSSL
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from dsm.errors import DSMError
from dsm.protocol.wire import control
from dsm.system.processes import proc

#: Matches the command lines of the workers and fork servers of multiprocessing, multiprocess, billiard and
#: loky.
_POOL_COMMAND = re.compile(
    r" -c .*from (multiprocess(ing)?|billiard)\.(spawn|forkserver) import | -m \S*loky\.backend\.popen_loky"
)
_PUBLISHED = re.compile(r"/memfd:dsm-place(\[.*\])")


class Place(NamedTuple):
    """A node, and the role in which a process attaches to it."""

    #: The manager's socket.
    address: str
    #: True if only one program and its children use the node.
    private: bool = False
    #: The rank of the process and the number of ranks in its job, if they are known.
    rank: int | None = None
    size: int | None = None
    #: True if the process only borrows the rank.  A guest's exit does not break the job's barrier.
    guest: bool = False
    #: True if workers come and go, so that the job has no size.
    elastic: bool = False


def publish(place: Place) -> int:
    """Make `place` visible to the descendants of this process until the returned descriptor is closed."""
    return os.memfd_create(f"dsm-place{msgspec.json.encode(place).decode()}", os.MFD_CLOEXEC)


def published(pid: int) -> Iterator[Place]:
    """If process `pid` is attached, yield the `Place` at which its descendants attach as guests."""
    for target in proc.descriptors(pid):
        if found := _PUBLISHED.match(target):
            yield Place(*msgspec.json.decode(found[1]))._replace(guest=True)


def own_lineage() -> list[proc.Origin]:
    """Return this process and its ancestors.  An orphaned fork counts as a child of its main process."""
    lineage = proc.lineage("self")
    members = program(lineage)
    top = members[-1]
    if top.is_fork and top.stack and proc.has_random_stack():
        copies = (each for each in map(proc.origin, proc.processes()) if each and each.stack == top.stack)
        oldest = min(copies, key=lambda each: (each.is_fork, each.started, each.pid), default=top)
        if all(oldest.pid != member.pid for member in members):
            return members + proc.lineage(oldest.pid)
    return lineage


def program(lineage: list[proc.Origin]) -> list[proc.Origin]:
    """Return the part of this process's lineage that belongs to its program; the main process is last."""
    members = lineage[:1]
    for child, parent in itertools.pairwise(lineage):
        # An unrelated process may have adopted the child, so both branches compare the child with its parent.
        if child.is_fork:
            related = child.stack == parent.stack or _is_hidden_parent(child, parent)
        else:
            # Libraries may overwrite the command line in /proc.
            words = sys.orig_argv if child.stack == lineage[0].stack else proc.command_line(child.pid)
            is_worker = _POOL_COMMAND.search(" ".join(words)) is not None
            related = is_worker and (
                proc.executable(child.pid) == proc.executable(parent.pid) or _is_hidden_parent(child, parent)
            )
        if not related:
            break
        members.append(parent)
    return members


def _is_hidden_parent(child: proc.Origin, parent: proc.Origin) -> bool:
    """Guess whether `parent` started `child` when /proc hides the parent's details, as after setuid."""
    return not parent.stack and (child.name == parent.name or multiprocessing_parent() == parent.pid)


def multiprocessing_parent() -> int | None:
    """Return the parent's process id if this process is running a `multiprocessing.Process`."""
    # Such a process has imported the package completely.
    parent = getattr(sys.modules.get("multiprocessing"), "parent_process", lambda: None)()
    return None if parent is None else parent.pid


def is_multiprocessing_child() -> bool:
    """Return whether multiprocessing started this process, which may still be importing the main module."""
    process = getattr(sys.modules.get("multiprocessing"), "current_process", lambda: None)()
    return hasattr(process, "_inheriting") or multiprocessing_parent() is not None


def address_of(pid: int, job: str = "") -> str:
    """Return the address of the node that belongs to a main process, or to one job of a launcher's daemon."""
    process = proc.origin(pid)
    # Process ids are reused over time, and by containers that share the host's sockets.
    unique = repr((process and process.started, os.stat("/proc").st_dev, job))
    return f"{_prefix()}{pid}-{blake2s(unique.encode(), digest_size=4).hexdigest()}"


def is_derived(address: str) -> bool:
    """Return whether `address_of` generated this address for the current user."""
    return address.startswith(_prefix())


def _prefix() -> str:
    return f"@dsm-{proc.outer_user()}-"


def descendants_with_nodes(ancestor: proc.Origin) -> Iterator[int]:
    """Yield each descendant of `ancestor` that is the main process of a program with its own node."""
    for address in filter(is_derived, proc.manager_sockets()):
        pid = address.split("-")[2]
        if pid.isdecimal() and ancestor in proc.lineage(int(pid))[1:] and address == address_of(int(pid)):
            yield int(pid)


def beyond_namespace() -> Iterator[Place]:
    """Yield the nodes of ancestors outside this PID namespace, whose managers can see this process."""
    if not proc.in_pid_namespace():
        return
    from dsm.inspection import ManagerConnection  # rarely needed, and slow to import

    for address in filter(is_derived, proc.manager_sockets()):
        ancestor = None
        with contextlib.suppress(OSError, DSMError), ManagerConnection(address) as manager:
            if manager.pid == 0:  # it is outside this namespace
                ancestor = manager.call(control.FindAncestor())
        if isinstance(ancestor, control.Ancestor):
            yield Place(address, private=ancestor.rank is None, rank=ancestor.rank, guest=True)
