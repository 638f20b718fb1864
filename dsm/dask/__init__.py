"""Makes the client, scheduler and workers of a Dask cluster the workers of one dsm cluster."""

from dsm.worker import elastic

#: Everything that this package and `dsm.worker.compat.picklers` replace or rely on, apart from Dask's public
#: API.
_INTERNALS = (
    "distributed.client:Client._close",
    "distributed.client:Client._graph_to_futures",
    "distributed.client:Client._register_plugin",
    "distributed.client:FutureState.finish",
    "distributed.client:FutureState.set_error",
    "distributed.protocol.pickle:_DaskPickler",
    "distributed.protocol.pickle:cloudpickle",
    "distributed.protocol.pickle:pickle",
    "distributed.protocol.serialize:ToPickle",
    "distributed.protocol.serialize:dask_dumps",
    "distributed.protocol.serialize:dask_loads",
    "distributed.scheduler:SchedulerState._task_to_msg",
    "distributed.worker:Worker.handle_worker_status_change",
    "distributed.worker:_run_task_async",
    "distributed.worker:_run_task_simple",
    "distributed.worker:get_data_from_worker",
    "dask.tokenize:_normalize_pickle",
    "dask.tokenize:cloudpickle",
    "dask.tokenize:pickle",
)
elastic.check_engine("dask", _INTERNALS)

from dsm.dask.plugins import Plugin  # noqa: E402

__all__ = ["Plugin"]
