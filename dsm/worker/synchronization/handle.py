"""The base class for handles to synchronization objects.

This module also contains the messages for failed calls.  The home of an object decides which thread gets it
and when (`dsm.protocol.sync`).
"""

from typing import Any

from msgspec.structs import astuple

from dsm.base.types import SyncObject
from dsm.errors import ClosedError, Status
from dsm.protocol.wire import control
from dsm.protocol.wire.calls import ACQUIRE_TIMEOUT, NO_RANK, RELEASE_TIMEOUT, Cause, cause_of
from dsm.worker.runtime import current
from dsm.worker.runtime.threads import finishes_elsewhere
from dsm.worker.synchronization.table import OpenObject


class SyncHandle:
    """This process's handle to a cluster-wide synchronization object.

    Parameters
    ----------
    cluster, opened
        The cluster's id and the object.
    """

    def __init__(self, cluster: str, opened: OpenObject) -> None:
        self._cluster = cluster
        self._opened = opened

    @property
    def _info(self) -> SyncObject:
        return self._opened.info

    @property
    def _number(self) -> int:
        """The number to use in calls.  Fast paths read it from `_opened`, which saves a function call."""
        return self._opened.number or self._opened.reopen(self._cluster)

    def _explain(self, status: int, result: int) -> str | None:
        return explain(self._info, status, result)

    @property
    def name(self) -> str:
        """Name of the object."""
        return self._opened.info.name

    @property
    def _what(self) -> str:
        """Kind and name of the object, for messages."""
        info = self._opened.info
        return f"{info.kind} {info.name!r}"

    def _reference(self, *options: Any) -> tuple[Any, ...]:
        """Return the result of ``__reduce__``; `options` go to the `Node` method that reopens the object."""
        return _reopen, (self._cluster, self._info.kind, self.name, *options)


def _reopen(cluster: str, kind: str, name: str, *options: Any) -> Any:
    return getattr(current.attach_to(cluster, f"{kind} {name!r}"), kind)(name, *options)


class DestroyableHandle(SyncHandle):
    """A handle to an object that exists until it is destroyed."""

    @finishes_elsewhere
    def destroy(self) -> None:
        """Destroy the object in the whole cluster, and free its name.  Destroying it again has no effect.

        Waiting threads get `ClosedError`.  So do later calls on all existing handles, including pickled ones,
        even if a new object has the same name.

        Raises
        ------
        ClosedError
            This process has closed its node.
        """
        node = current.current_node()
        if node is None or node.cluster != self._cluster:
            raise ClosedError(
                f"cannot destroy {self._what}: this process has closed its node. Call dsm.attach()"
            )
        node._attachment.session.call(control.DestroySync(self._number), control.Done)

    def _reference(self, *options: Any) -> tuple[Any, ...]:
        """Return the result of ``__reduce__``; `options` go to the constructor."""
        return _find, (type(self), self._cluster, astuple(self._info), *options)


def _find(handle: type[DestroyableHandle], cluster: str, fields: tuple[Any, ...], *options: Any) -> Any:
    info = SyncObject(*fields)
    node = current.attach_to(cluster, f"{info.kind} {info.name!r}")
    return handle(cluster, node._objects.find(info), *options)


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
            f"{_worker(number, node)} has exited, died or closed its node. Unless it is a group's, the "
            "barrier works again when a process attaches with that rank"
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
