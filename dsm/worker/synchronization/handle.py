"""The base class for handles to synchronization objects.

This module also contains the table of objects that this process has opened, and the messages for failed
calls.  The home of an object decides which thread gets it and when (`dsm.protocol.sync`).
"""

from __future__ import annotations

import functools
import threading
from typing import Any

from dsm.base import arguments
from dsm.base.types import FENCE, SyncObject
from dsm.errors import Status, UsageError
from dsm.protocol.wire import control
from dsm.protocol.wire.calls import ACQUIRE_TIMEOUT, NO_RANK, RELEASE_TIMEOUT, Cause, cause_of
from dsm.worker.runtime import current
from dsm.worker.runtime.attachment import Attachment


class SyncHandle:
    """This process's handle to a cluster-wide synchronization object.

    Parameters
    ----------
    cluster, info
        The cluster's id and the object's description.
    """

    def __init__(self, cluster: str, info: SyncObject) -> None:
        self._cluster = cluster
        self._info = info
        self._number = info.object
        self._explain = functools.partial(explain, info)

    @property
    def name(self) -> str:
        """Name of the object."""
        return self._info.name

    @property
    def _what(self) -> str:
        """Kind and name of the object, for messages."""
        return f"{self._info.kind} {self.name!r}"

    def _reference(self, *options: Any) -> tuple[Any, ...]:
        """Return the result of ``__reduce__``; `options` go to the `Node` method that reopens the object."""
        return _reopen, (self._cluster, self._info.kind, self.name, *options)


def _reopen(cluster: str, kind: str, name: str, *options: Any) -> Any:
    return getattr(current.attach_to(cluster, f"{kind} {name!r}"), kind)(name, *options)


class _ThreadHandles(threading.local):
    def __init__(self) -> None:
        #: For each barrier that this thread has passed: its argument `parties`, its handle, its C state,
        #: and the thread's `calls.pins.held`, which saves a second thread-local lookup.
        self.barriers: dict[object, tuple[int | None, Any, Any, set[object]]] = {}


class ObjectTable:
    """Synchronization objects that this process has opened; they live as long as their cluster."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._known: dict[tuple[str, str], SyncObject] = {}
        self.of_thread = _ThreadHandles()
        #: The ranks that took part in this process's last barrier of all ranks; None if none was absent.
        self.last_survivors: tuple[int, ...] | None = None
        #: The same for earlier rounds, by barrier and number of its list of absent ranks.
        self.survivors: dict[tuple[SyncObject, int], tuple[int, ...]] = {}
        #: See the fields of these names in `Contribution`.
        self.serial = self.failures = 0

    def clear(self) -> None:
        """Forget all objects, because a forked child has to open them again."""
        self._known.clear()
        self.of_thread = _ThreadHandles()

    def get(self, kind: str, name: str, value: int = 0, bounded: bool = False) -> SyncObject:
        """Create or open the object of that kind and name."""
        if name is None:
            raise UsageError(f"name of the {kind} is None; pass the same string in every worker")
        arguments.check_name(name, f"the {kind}")
        if (kind, name) == ("atomic", FENCE):
            raise UsageError(
                f"the name {name!r} is reserved for node.acquire() and node.release(); choose another name"
            )
        return self._open(kind, name, value, bounded)

    def fence(self) -> SyncObject:
        """Create or open the atomic behind `Node.acquire` and `Node.release`."""
        return self._open("atomic", FENCE, 0, False)

    def _open(self, kind: str, name: str, value: int, bounded: bool) -> SyncObject:
        known, session = self._known.get((kind, name)), self._attachment.session
        if known is None or session.lost or _conflicts(known, value, bounded):
            reply, _ = session.call(control.OpenSync(kind, name, value, bounded), control.SyncOpened)
            known = self._known[kind, name] = reply.object
        return known


def _conflicts(known: SyncObject, value: int, bounded: bool) -> bool:
    """Whether the arguments conflict with the open object, in which case the coordinator rejects them."""
    if known.kind in ("semaphore", "condition"):
        return (known.value, known.bounded) != (value, bounded)
    return False


# -- explanations of failed calls ----------------------------------------------------------------------------


def explain(info: SyncObject, status: int, result: int) -> str | None:
    """Explain why a call on this object failed and what to do; return None to use the default message.

    `result` contains the cause from the home's reply (`dsm.protocol.wire.calls.Cause`).
    """
    if status == Status.PAGE_TIMEOUT:
        return _explain_timeout(info, result)
    cause, node, number = cause_of(result)
    if cause is Cause.HOME_DIED or status == Status.PAGE_LOST:
        return f"its home, node {info.home}, has died. Use another name"
    if status == Status.OWNER_DIED:
        return _explain_death(info, cause, node, number)
    if status == Status.BROKEN:
        return _explain_break(cause, node, number)
    if info.kind == "semaphore" and status == Status.NOT_OWNER:
        return f"this process holds only {result} of its {info.value} units. Release at most that many"
    if info.kind == "semaphore" and status == Status.USAGE:
        return "it would have more than 2**63 - 1 units. Release fewer"
    return None


def _worker(rank: int, node: int) -> str:
    return f"a worker on node {node}" if rank == NO_RANK else f"rank {rank} on node {node}"


def _explain_death(info: SyncObject, cause: Cause, node: int, number: int) -> str:
    happened = {
        Cause.DIED: f"{_worker(number, node)} died while holding it",
        Cause.LEFT: f"{_worker(number, node)} exited without releasing it",
        Cause.NODE_DIED: f"node {node} died, and a worker there held it",
    }.get(cause, "its owner died")
    exclusively = " exclusively" if info.kind == "rwlock" else ""
    return (
        f"{happened}. This thread now holds it{exclusively}: repair the data and call consistent(), or call "
        "release() to pass this error on to the next owner"
    )


def _explain_break(cause: Cause, node: int, number: int) -> str:
    if cause is Cause.RANK_MISSING:
        return (
            f"{_worker(number, node)} has exited, died or closed its node. The barrier works again when a "
            "process attaches with that rank"
        )
    happened = {
        Cause.DIED: f"{_worker(number, node)} died",
        Cause.LEFT: f"{_worker(number, node)} exited while waiting",
        Cause.NODE_DIED: f"node {node} died, and one of the parties was running there",
        Cause.STOPPED_WAITING: f"a worker on node {node} stopped waiting (timeout or interruption)",
        Cause.RESET: f"a worker on node {node} reset the barrier",
        Cause.ABORTED: f"a worker on node {node} aborted the barrier",
    }.get(cause, "another party left before all had arrived")
    return f"{happened}. The barrier works again once every party has received this error"


def _explain_timeout(info: SyncObject, stage: int) -> str:
    if stage == RELEASE_TIMEOUT:
        return (
            "the writes of this node did not reach their home nodes in time, because a home or a process "
            "on this node is stopped or unreachable (see `dsm status`). The operation was not performed: "
            "try again, or raise DSM_PAGE_TIMEOUT"
        )
    if stage == ACQUIRE_TIMEOUT:
        return (
            "the operation was performed, but this node could not invalidate old copies of pages in time, "
            "because a process on this node is stopped or has pinned them, or a home is stopped or "
            "unreachable (see `dsm status`)"
        )
    return (
        f"its home, node {info.home}, did not answer in time (see `dsm status`). The operation may or "
        "may not have been performed: check before you repeat it, or raise DSM_PAGE_TIMEOUT"
    )
