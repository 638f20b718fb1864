"""Makes the driver, tasks and actors of a Ray job the workers of one dsm cluster (`dsm.worker.elastic`).

Ray pickles a callable setup hook into its function table, and puts only the hook's name and a hash into the
runtime environment.  The secret therefore stays out of command lines, logs and the dashboard.
"""

from __future__ import annotations

import functools
import os
import sys
from typing import Any

from dsm.errors import DSMError, UsageError
from dsm.system.processes import proc
from dsm.worker import elastic

#: Everything that this module and `dsm.worker.compat.picklers` replace.
_INTERNALS = (
    "ray._common.serialization:pickle.Pickler",
    "ray._private.serialization:SerializationContext.deserialize_objects",
    "ray._private.serialization:SerializationContext.serialize",
    "ray._private.serialization:pickle.Pickler",
    "ray._private.worker:Worker.record_task_log_start",
    "ray._private.worker:disconnect",
    "ray.actor:ActorClass._remote",
    "ray.actor:ActorMethod._remote",
    "ray.remote_function:RemoteFunction._remote",
)
elastic.check_engine("ray", _INTERNALS)

# ruff: noqa: E402
import ray
from ray._private import serialization, worker
from ray.actor import ActorClass, ActorMethod
from ray.remote_function import RemoteFunction

__all__ = ["Hook"]

_ROLE = "ray"
_USAGE = 'ray.init(runtime_env={"worker_process_setup_hook": dsm.ray.Hook()})'
_SUBREAPER = "RAY_kill_child_processes_on_worker_exit_with_raylet_subreaper"


class Hook:
    """A worker setup hook that attaches all tasks and actors of a Ray job to the driver's dsm cluster.

    Creating the hook starts the cluster and attaches the driver.  The cluster and its arrays end with
    ``ray.shutdown()`` or with the driver.  If the driver is already attached, the job uses that cluster
    instead, and can run only on hosts that have one of its nodes.

    Raises
    ------
    UsageError
        Ray is already running without the hook, or a ``DSM_`` variable is invalid.
    NodeLostError
        The first node did not start.

    Examples
    --------
    >>> ray.init(runtime_env={"worker_process_setup_hook": dsm.ray.Hook()})  # doctest: +SKIP
    >>> a = dsm.attach().array("a", (4, 1000))  # doctest: +SKIP
    >>> ray.get([fill.remote(row) for row in a])  # doctest: +SKIP
    """

    def __init__(self) -> None:
        if ray.is_initialized() and not elastic.is_enrolled():
            raise UsageError(f"cannot create the hook: Ray is already running. In the driver, call {_USAGE}")
        _adapt_ray()
        self.__name__ = "dsm.ray.Hook"
        self._client_token = elastic.found(_ROLE)

    def __getstate__(self) -> dict[str, Any]:
        """Start a new cluster if ``ray.init`` receives this hook again after ``ray.shutdown()``."""
        self._client_token = elastic.found(_ROLE)
        return vars(self)

    def __call__(self) -> None:
        """Attach this worker process.  If that fails, each of its tasks raises the error."""
        if os.environ.get(_SUBREAPER, "").lower() in ("1", "true"):
            raise UsageError(
                f"cannot attach: Ray would kill this host's node. Start Ray without {_SUBREAPER}"
            )
        _adapt_ray()
        raylet = next((each.pid for each in proc.lineage("self") if each.name == "raylet"), None)
        try:
            elastic.join(_ROLE, self._client_token, daemon=raylet)
        except DSMError as error:  # otherwise Ray would start one worker after another, and each would wait
            print(f"dsm: {error}", file=sys.stderr)


@functools.cache
def _adapt_ray() -> None:
    """Synchronize memory around tasks, and follow ``ray.shutdown()``.  Ray has no callbacks for these."""
    context: Any = serialization.SerializationContext
    serialize = context.serialize

    def publish_and_serialize(self: Any, value: Any) -> Any:
        try:
            elastic.before_sending()
        except DSMError:
            if not isinstance(value, BaseException):  # Ray must still be able to report the failure
                raise
        return serialize(self, value)

    def disconnect(exiting_interpreter: bool = False) -> None:
        was_connected = ray.is_initialized()
        original_disconnect(exiting_interpreter)
        if was_connected and not exiting_interpreter:  # exit handlers may still use arrays
            elastic.leave(_ROLE)

    context.serialize = publish_and_serialize
    original_disconnect, worker.disconnect = worker.disconnect, disconnect
    for submitter in (RemoteFunction, ActorClass, ActorMethod):
        elastic.run_before(submitter, "_remote", elastic.before_sending)
    elastic.run_before(worker.Worker, "record_task_log_start", elastic.begin_task)
    elastic.run_before(context, "deserialize_objects", elastic.after_receiving)
