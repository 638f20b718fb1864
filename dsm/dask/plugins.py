"""Carries a `ClientJoinToken` from a Dask client to the scheduler and the workers (see `dsm.worker.elastic`).

Dask logs the pickle of a plugin that it cannot load, so no plugin contains the pass.  The client hands it to
the scheduler in a request, and each worker asks for it there.  The scheduler attaches too, because it
unpickles task graphs.
"""

from __future__ import annotations

import asyncio
import functools
from typing import Any

from distributed import Client, NannyPlugin, SchedulerPlugin, WorkerPlugin
from distributed.core import clean_exception
from distributed.protocol.pickle import dumps
from distributed.protocol.serialize import ToPickle

from dsm.dask import patches
from dsm.errors import DSMError, UsageError
from dsm.worker import elastic
from dsm.worker.elastic import ClientJoinToken

_NAME = "dsm"


class Plugin:
    """Attaches a Dask client and all current and future workers to one dsm cluster.

    ``client.register_plugin`` starts the cluster, and returns when the current workers have attached.  The
    cluster and its arrays end when that client closes or dies.  Further clients that register the plugin join
    the same cluster.  If the first client is already attached, the workers use its cluster instead, and must
    be on hosts that have one of its nodes.

    Raises
    ------
    NodeLostError
        From ``register_plugin``: a host cannot reach the client's host.
    UsageError
        From ``register_plugin``: a ``DSM_`` variable is invalid, or the client attached too early.

    Examples
    --------
    >>> client.register_plugin(dsm.dask.Plugin())  # doctest: +SKIP
    >>> a = dsm.attach().array("a", (4, 1000))  # doctest: +SKIP
    >>> client.gather(client.map(fill, list(a)))  # doctest: +SKIP
    """

    name = _NAME


def _register(client: Any, _plugin: Plugin, _name: str, _idempotent: bool) -> Any:
    return client.sync(_enroll, client)


# Dask runs no code of its own plugin classes in the client, so `Plugin` is a kind of its own.
vars(Client)["_register_plugin"].register(Plugin, _register)


async def _enroll(client: Any) -> None:
    patches.install()
    scheduler = client.scheduler
    await scheduler.register_scheduler_plugin(plugin=dumps(_SchedulerPart()), name=_NAME, idempotent=True)
    try:
        if client_token := await _fetch_pass(scheduler):
            await asyncio.to_thread(elastic.join, client.id, client_token, is_client=True)
        else:
            loopback = elastic.is_loopback((await scheduler.identity())["address"])
            client_token = await asyncio.to_thread(elastic.found, client.id, loopback)
            await scheduler.dsm_open(client=client.id, client_token=ToPickle(client_token))
    except BaseException:
        elastic.leave(client.id)
        raise


async def _fetch_pass(scheduler: Any) -> ClientJoinToken | None:
    client_token: ClientJoinToken | None = _unwrap((await scheduler.dsm_state())["pass"])
    return client_token


def _unwrap(value: Any) -> Any:
    """Return the value of a `ToPickle`, which a connection inside one process delivers as it is."""
    return value.data if isinstance(value, ToPickle) else value


class _SchedulerPart(SchedulerPlugin):
    """Keeps the pass and the other plugins for as long as the founding client is connected."""

    async def start(self, scheduler: Any) -> None:
        patches.install()
        self._scheduler = scheduler
        self._founder = ""
        self._client_token: ClientJoinToken | None = None
        #: Held while the workers are joining or leaving a cluster.
        self._changing = asyncio.Lock()
        scheduler.handlers.update(dsm_open=self._open, dsm_state=self._state)

    def _state(self) -> dict[str, Any]:
        is_running = self._client_token is not None and not self._changing.locked()
        return {"pass": ToPickle(self._client_token), "running": is_running}

    async def _open(self, client: str, client_token: Any) -> None:
        scheduler, client_token = self._scheduler, _unwrap(client_token)
        async with self._changing:
            if self._founder or client not in scheduler.clients:
                raise UsageError(
                    "cannot register the plugin: this client has disconnected, or another one registered it "
                    "at the same time. Register it again"
                )
            self._founder, self._client_token = client, client_token
            try:
                await asyncio.to_thread(elastic.join, scheduler.id, client_token)
                await scheduler.register_nanny_plugin(None, dumps(_NannyPart()), _NAME, idempotent=True)
                plugin = scheduler.worker_plugins[_NAME] = dumps(_WorkerPart())
                await self._tell_workers(op="plugin-add", plugin=plugin)
            except BaseException:
                self._founder, self._client_token = "", None
                await self._dismiss()
                raise

    async def _tell_workers(self, **message: Any) -> None:
        """Raise the first error that a worker reports, but ignore workers that have left."""
        replies = await self._scheduler.broadcast(msg={"name": _NAME, **message}, on_error="return")
        for reply in replies.values():
            if isinstance(reply, dict):
                if reply["status"] == "error":
                    raise clean_exception(**reply)[1]
            elif not isinstance(reply, OSError):
                raise reply

    async def _dismiss(self) -> None:
        elastic.leave(self._scheduler.id)
        self._scheduler.nanny_plugins.pop(_NAME, None)
        if self._scheduler.worker_plugins.pop(_NAME, None):
            await self._scheduler.broadcast(msg={"op": "plugin-remove", "name": _NAME}, on_error="ignore")

    def remove_client(self, scheduler: Any, client: str) -> None:
        async def dismiss() -> None:
            async with self._changing:
                if not self._founder:
                    await self._dismiss()

        if client == self._founder:
            self._founder, self._client_token = "", None
            self._dismissal = asyncio.create_task(dismiss())

    async def before_close(self) -> None:
        self._founder, self._client_token = "", None
        async with self._changing:
            elastic.leave(self._scheduler.id)


class _WorkerPart(WorkerPlugin):
    """Attaches a worker before it receives tasks, and drains its node after the host's last retirement."""

    _is_retiring = False

    async def setup(self, worker: Any) -> None:
        patches.install()
        worker.monitor.get_process_memory = functools.partial(patches.private_bytes, worker.monitor.proc.pid)

        def change_status(status: str, stimulus_id: str) -> None:
            self._is_retiring = status == "closing_gracefully"
            worker.handle_worker_status_change(status, stimulus_id)

        worker.stream_handlers["worker-status-change"] = change_status
        elastic.leave(worker.id)  # an earlier cluster may have ended while this worker was joining it
        try:
            if client_token := await _fetch_pass(worker.scheduler):
                await asyncio.to_thread(elastic.join, worker.id, client_token)
        except DSMError as error:
            if (await worker.scheduler.dsm_state())["running"]:  # otherwise, `register_plugin` raises
                await worker.scheduler.log_event(topic="warn", msg=f"dsm closes a worker: {error}")
                # In this state, it starts none of the tasks that it has already been assigned.
                worker.handle_worker_status_change("closing_gracefully", "dsm-cannot-join")
                worker.loop.add_callback(_close_after_start, worker)
            raise

    async def teardown(self, worker: Any) -> None:
        if self._is_retiring:
            await asyncio.to_thread(elastic.leave, worker.id, drain=True)
        else:  # Python may be exiting, and then cannot start a thread
            elastic.leave(worker.id)


async def _close_after_start(worker: Any) -> None:
    await worker
    await worker.close(reason="dsm-cannot-join")


class _NannyPart(NannyPlugin):
    def setup(self, nanny: Any) -> None:
        if monitor := nanny.periodic_callbacks.get("memory_monitor"):
            monitor.callback = functools.partial(patches.check_worker_memory, nanny)
