"""Changes to Dask for which it has no plugin interface.

Tasks synchronize memory, an invalid reference fails only its task, `dask.array.from_array` does not copy
shared arrays, and shared pages do not count toward a worker's memory limit.
`dsm.worker.compat.picklers` has the changes that apply without the plugin too.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Iterator
from typing import Any

import distributed.worker
import numpy as np
import psutil
from dask.sizeof import sizeof
from distributed.client import Client, FutureState

from dsm.dask import deadrefs
from dsm.errors import DSMError
from dsm.worker import elastic
from dsm.worker.arrays.paging import region_of
from dsm.worker.compat.import_hooks import when_imported
from dsm.worker.runtime.current import current_node


@functools.cache
def install() -> None:
    """Patch Dask in this process."""
    _synchronize_tasks()
    _synchronize_futures()
    deadrefs.guard_tasks()
    deadrefs.guard_transfers()
    _leave_on_close()
    by_value = sizeof.dispatch(np.ndarray)
    sizeof.register(
        np.ndarray, lambda array: np.ndarray.__basicsize__ if _is_shared(array) else by_value(array)
    )
    when_imported(["dask.array.core"], _skip_copy)


def _is_shared(what: Any) -> bool:
    node = current_node()
    return isinstance(what, np.ndarray) and node is not None and region_of(what, node._regions) is not None


@contextlib.contextmanager
def _synchronized(inputs: dict[Any, Any]) -> Iterator[None]:
    deadrefs.check_inputs(inputs)
    elastic.begin_task()
    try:
        yield
    finally:
        elastic.before_sending()


def _synchronize_tasks() -> None:
    run, run_async = distributed.worker._run_task_simple, distributed.worker._run_task_async

    @functools.wraps(run)
    def run_synchronized(task: Any, *args: Any) -> Any:
        def synchronized(data: Any) -> Any:
            with _synchronized(data):
                return task(data)

        return run(synchronized, *args)

    async def await_synchronized(task: Any, *args: Any) -> Any:
        async def synchronized(data: Any) -> Any:
            with _synchronized(data):
                return await task(data)

        return await run_async(synchronized, *args)

    distributed.worker._run_task_simple = run_synchronized
    distributed.worker._run_task_async = await_synchronized


def _synchronize_futures() -> None:
    finish, set_error = FutureState.finish, FutureState.set_error

    def acquire_and_finish(state: Any, *args: Any, **options: Any) -> None:
        try:
            elastic.after_receiving()
        except DSMError as error:
            set_error(state, error, None)
        else:
            finish(state, *args, **options)

    def acquire_after_failure() -> None:
        with contextlib.suppress(DSMError):  # the task's own error takes precedence
            elastic.after_receiving()

    FutureState.finish = acquire_and_finish
    elastic.run_before(FutureState, "set_error", acquire_after_failure)
    elastic.run_before(Client, "_graph_to_futures", elastic.before_sending)


def _leave_on_close() -> None:
    close = Client._close

    async def close_and_leave(client: Any, *args: Any, **options: Any) -> None:
        try:
            await close(client, *args, **options)
        finally:
            elastic.leave(client.id)

    Client._close = close_and_leave


def _skip_copy(module: Any) -> None:
    """Change the test that makes `from_array` copy.  The program may already hold the function itself."""
    elastic.check_engine("dask", ["dask.array.core:is_arraylike"])
    original, from_array = module.is_arraylike, module.from_array.__code__

    def is_arraylike(what: Any) -> bool:
        return original(what) and not (sys._getframe(1).f_code is from_array and _is_shared(what))

    module.is_arraylike = is_arraylike


def private_bytes(pid: int) -> int:
    """Return the resident memory of a process, without shared memory and mapped files."""
    memory = psutil.Process(pid).memory_info()
    return int(memory.rss - memory.shared)


def check_worker_memory(nanny: Any) -> None:
    """Let a nanny restart its worker only if the worker's private memory exceeds the limit."""
    limits = nanny.memory_manager
    with contextlib.suppress(psutil.Error):
        if nanny.pid and private_bytes(nanny.pid) > limits.memory_limit * limits.memory_terminate_fraction:
            limits.memory_monitor(nanny)
