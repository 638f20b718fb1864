"""Pools send shared arrays as references, but treat ordinary arrays and files as they do without dsm."""

import shutil
import sys
import tempfile
from pathlib import Path

import pytest


def test_joblib(run, first):
    program = f"""
        {first}
        from operator import attrgetter
        import joblib

        def through(backend):
            return lambda function, items: joblib.Parallel(2, backend)(map(joblib.delayed(function), items))

        through("loky")(abs, range(4))
        for backend in ("loky", "multiprocessing"):
            check_map(through(backend))
            assert through(backend)(attrgetter("__class__"), [np.ones(300_000)]) == [np.memmap]
        check_saves_values(joblib.dump, joblib.load)
    """
    run(program, "joblib")


def test_loky(run, first):
    program = f"""
        {first}
        import cloudpickle, loky

        with loky.ProcessPoolExecutor(1) as pool:
            pool.submit(abs, 1).result()
            check_map(pool.map)
            shared = dsm.attach().array(None, 3)
            pool.submit(lambda: shared.fill(1)).result()
            assert shared[0] == 1
            loky.set_loky_pickler("pickle")
            pool.submit(np.copyto, shared, 2).result()
            assert shared[0] == 2
        check_saves_values(cloudpickle.dump, pickle.load)
    """
    run(program, "loky")


def test_pathos(run, first):
    program = f"""
        {first}
        import dill, pathos.pools

        pool = pathos.pools.ProcessPool(1)
        check_map(pool.map)
        pool.clear()
        check_saves_values(dill.dump, dill.load)
    """
    run(program, "pathos")


@pytest.mark.parametrize("library", ["cloudpickle", "dill"])
def test_mpi4py_futures_with_another_pickler(run, library):
    program = f"""
        import {library} as library
        from mpi4py import MPI, futures

        MPI.pickle.__init__(library.dumps, library.loads)
        shared = dsm.attach().array("shared", 3)
        with futures.MPICommExecutor() as pool:
            if pool:
                check_map(pool.map)
                pool.submit((lambda array: lambda: array.fill(1))(shared)).result()
                assert shared[0] == 1
    """
    mpirun = shutil.which("mpirun", path=Path(sys.executable).parent) or "mpirun"
    launcher = [mpirun, "--allow-run-as-root", "--oversubscribe", "-n", "2", sys.executable]
    run(program, f"mpi4py {library}", launcher)


def test_ipyparallel(run, first, loopback_only, tmp_path):
    program = f"""
        {first}
        import ipyparallel

        with ipyparallel.Cluster(n=1) as client:
            view = client[:]
            view.apply_sync(abs, 1)
            check_map(view.map_sync)
            check_map(client.load_balanced_view().map_sync)
            shared = dsm.attach().array(None, 3)
            for value, use in enumerate([view.use_cloudpickle, view.use_dill, view.use_pickle], 1):
                use().get()
                view.apply_sync(np.copyto, shared, value)
                view.apply_sync(lambda nested: nested[0][0].__imul__(2), [[shared]])
                assert shared[0] == 2 * value
            view.scatter("part", shared, block=True)
            view.execute("part[:] = 9", block=True)
            assert shared[0] == 9
    """
    run(program, "ipyparallel cloudpickle dill", loopback_only, IPYTHONDIR=str(tmp_path))


def test_torch_multiprocessing(run, first):
    program = f"""
        {first}
        import torch, torch.multiprocessing

        with torch.multiprocessing.get_context("spawn").Pool(1) as pool:
            shared = dsm.attach().array(None, (3, 2), "f4")
            tensor = torch.from_numpy(shared[1:])
            returned = pool.apply(increment, [tensor[:, 1]])
            assert shared.tolist() == [[0, 0], [0, 1], [0, 1]]
            assert returned.data_ptr() == shared[1, 1:].ctypes.data
            parameter = pool.apply(copy.copy, [torch.nn.Parameter(tensor.view(torch.bfloat16))])
            assert parameter.requires_grad and parameter.dtype == torch.bfloat16
            assert parameter.data_ptr() == tensor.data_ptr() == shared[1:].ctypes.data
            ordinary = torch.zeros(3)
            pool.apply(increment, [ordinary])
            assert ordinary.is_shared() and ordinary.tolist() == [1, 1, 1]
        assert copy.deepcopy(tensor).data_ptr() != tensor.data_ptr()
        check_saves_values(lambda array, file: torch.save(torch.from_numpy(array), file), torch.load)
    """
    run(program, "torch")


def test_joblib_sends_objects_that_contain_shared_arrays(run):
    program = """
        import joblib, pandas, torch

        shared = dsm.attach().array(None, (2, 4))
        items = [torch.from_numpy(shared[0]), pandas.DataFrame(shared, copy=False)]
        tensor, frame = joblib.Parallel(2)([joblib.delayed(tuple)(items)])[0]
        shared[:] = 5
        assert tensor[0] == frame.iloc[1, 1] == 5
    """
    run(program, "joblib pandas torch")


def test_dask_distributed(run, first, loopback_only, tmp_path):
    program = f"""
        {first}
        import dask.array, distributed

        with distributed.Client(n_workers=1, host="127.0.0.1", dashboard_address=None) as client:
            check_map(lambda function, items: client.gather(client.map(function, items)))
            check_map(lambda function, items: client.gather(client.map(function, client.scatter(items))))
            shared = dsm.attach().array(None, (3, 4))
            closures = [lambda row=row: row.fill(1) for row in shared]
            client.gather(client.map(lambda closure: closure(), closures))
            assert (shared == 1).all(), "tasks for rows with equal values were merged"
            before = client.submit(np.sum, shared)
            assert before.result() == 12
            dask.array.full((3, 4), 2.0, chunks=2).store(shared, lock=False)
            assert client.submit(np.sum, shared).result() == 24
        assert distributed.protocol.serialize(np.ones(3))[0]["serializer"] == "dask"
        check_saves_values(pickle.dump, pickle.load)
    """
    run(program, "distributed", loopback_only, DASK_TEMPORARY_DIRECTORY=str(tmp_path))


def test_dask_process_scheduler(run, first, loopback_only):
    program = f"""
        {first}
        import dask, dask.multiprocessing

        dask.config.set(scheduler="processes", num_workers=1)
        check_map(lambda function, items: dask.compute(*map(dask.delayed(function), items)))
    """
    run(program, "dask", loopback_only)


def test_ray(run, first, loopback_only, tmp_path):
    program = f"""
        {first}
        import ray

        ray.init(
            "local", num_cpus=1, resources=dict(TPU=0), object_store_memory=80_000_000,
            include_dashboard=False,
        )
        call = ray.remote(lambda function, item: function(item)).remote
        check_map(lambda function, items: ray.get([call(function, item) for item in items]))
        check_map(lambda function, items: ray.get([call(function, ray.put(item)) for item in items]))
        shared = dsm.attach().array(None, 3)
        ray.get(ray.remote(lambda: shared.fill(1)).remote())
        assert shared[0] == 1
        stored = ray.put(np.ones(300_000))
        assert np.shares_memory(ray.get(stored), ray.get(stored)), "an ordinary array is no longer zero-copy"
        check_saves_values(ray.cloudpickle.dump, pickle.load)
        ray.shutdown()
    """
    # Without this file, Ray queries cloud metadata servers even if usage statistics are disabled.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}")
    with tempfile.TemporaryDirectory() as fast_path:  # `tmp_path` is too long for Ray's sockets
        run(
            program, "ray", loopback_only, HOME=str(tmp_path), RAY_TMPDIR=fast_path,
            RAY_USAGE_STATS_ENABLED="0", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",
        )  # fmt: skip


def test_attaching_imports_no_library_and_an_unsupported_version_only_warns(run, tmp_path):
    (tmp_path / "multiprocess").mkdir()
    (tmp_path / "multiprocess" / "__init__.py").touch()
    (tmp_path / "multiprocess" / "reduction.py").touch()
    run("""
        import importlib.machinery, warnings

        dsm.attach()
        assert not {"joblib", "loky", "multiprocess", "torch", "dask", "distributed", "ray"} & {*sys.modules}
        with warnings.catch_warnings(record=True) as caught:
            from multiprocess import reduction
        assert "dsm.ref(array)" in str(caught[0].message)
        assert type(reduction.__spec__.loader) is importlib.machinery.SourceFileLoader
    """)
