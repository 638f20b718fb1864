"""Makes a reference that can no longer be sent or opened fail only the tasks that use it.

An array can be destroyed while Dask holds it in a queued task or a result.  Dask does not recover from errors
in its own messages: a worker closes if it cannot unpickle a task, and waits forever if it cannot unpickle
another worker's result.  This module delivers the error in place of the task or result.
"""

from __future__ import annotations

import functools
import re
from typing import Any

import distributed.worker
from dask.task_spec import Task
from distributed.protocol.pickle import dumps, loads
from distributed.protocol.serialize import ToPickle
from distributed.scheduler import SchedulerState

from dsm.errors import DSMError

#: The name of one of dsm's exceptions in a traceback.
_DSM_ERROR = re.compile(r"\bdsm\.[\w.]+Error\b")


def guard_tasks() -> None:
    """Patch how the scheduler sends tasks to workers."""
    to_message = SchedulerState._task_to_msg

    def to_guarded_message(scheduler: Any, state: Any) -> Any:
        message = to_message(scheduler, state)
        if not state.processing_on.address.startswith("inproc:"):  # such a connection does not pickle
            message["run_spec"] = ToPickle(_GuardedTask(state.run_spec))
        return message

    SchedulerState._task_to_msg = to_guarded_message


class _GuardedTask:
    """Unpickles as `task`, or as a task that raises the error of a reference that is no longer valid."""

    def __init__(self, task: Any) -> None:
        self._task = task

    @functools.cached_property  # Dask may try several picklers
    def _reduced(self) -> tuple[Any, ...]:
        task, buffers = self._task, list[Any]()
        try:
            return _load_task, (task.key, dumps(task, buffer_callback=buffers.append), buffers)
        except DSMError as error:
            return Task, (task.key, _raise, error)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


def _load_task(key: Any, pickled: bytes, buffers: list[Any]) -> Any:
    try:
        return loads(pickled, buffers=buffers)
    except DSMError as error:
        return Task(key, _raise, error)


def _raise(error: Exception) -> None:
    raise error


def guard_transfers() -> None:
    """Patch how workers fetch results from each other."""
    fetch = distributed.worker.get_data_from_worker

    async def fetch_guarded(rpc: Any, keys: Any, worker: str, **options: Any) -> Any:
        try:
            return await fetch(rpc, keys, worker, **options)
        except (DSMError, TypeError) as error:
            # The sender's error arrives as text in a TypeError.  Only workers pass `who`.
            if not options.get("who") or not (isinstance(error, DSMError) or _DSM_ERROR.search(str(error))):
                raise
            rpc.remove(worker)  # on this connection, the sender is still waiting for an acknowledgement
            if len(keys) == 1:
                return {"status": "OK", "data": dict.fromkeys(keys, _FailedTransfer(error))}
        data = {}
        for key in keys:  # the other results may be valid
            reply = await fetch_guarded(rpc, [key], worker, **options)
            if reply["status"] != "OK":
                return reply
            data.update(reply["data"])
        return {"status": "OK", "data": data}

    distributed.worker.get_data_from_worker = fetch_guarded


class _FailedTransfer:
    """Stands in for a result on one worker.  Fetching it from there raises the error again."""

    def __init__(self, error: Exception) -> None:
        self.error = error

    def __reduce__(self) -> tuple[Any, ...]:
        return _raise, (self.error,)


def check_inputs(inputs: dict[Any, Any]) -> None:
    """Raise the error of any input of a task that did not arrive."""
    for value in inputs.values():
        if isinstance(value, _FailedTransfer):
            raise value.error
