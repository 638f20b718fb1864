"""Libraries that make system calls or install signal handlers can use pages that are on another node."""

import shutil
import sys
import textwrap
from pathlib import Path

import pytest

#: Rank 1 fills the arrays, and rank 0 runs the test.  Each array is absent until the library touches it.
JOB = """
node = dsm.attach()
values = np.arange(200_000.0)
source, target = node.array("source", values.shape), node.array("target", values.shape)
if node.rank == 1:
    source[:], target[:] = values, -1
node.barrier()
if node.rank == 0:
{}
node.barrier()
assert np.array_equal(target, values)
node.barrier()
"""

#: The packages that each test needs, and code that uses them to copy `source` to `target`.
COPIES = {
    "h5py": """
        import h5py
        with h5py.File("data.h5", "w") as file:
            file["x"] = source
        with h5py.File("data.h5") as file:
            file["x"].read_direct(target)
    """,
    "netCDF4": """
        import netCDF4
        with netCDF4.Dataset("data.nc", "w") as file:
            file.createDimension("n", len(source))
            file.createVariable("x", "f8", "n")[:] = source
        with netCDF4.Dataset("data.nc") as file:
            target[:] = file["x"][:]
    """,
    "pyarrow": """
        import pyarrow, pyarrow.feather
        pyarrow.feather.write_feather(pyarrow.table({"x": source}), "data", compression="uncompressed")
        target[:] = pyarrow.feather.read_table("data")["x"]
    """,
    "pandas pyarrow": """
        import pandas
        pandas.DataFrame({"x": source[:100_000]}, copy=False).to_pickle("first")
        pandas.DataFrame({"x": source[100_000:]}, copy=False).to_parquet("second")
        target[:] = pandas.concat([pandas.read_pickle("first"), pandas.read_parquet("second")])["x"]
    """,
    "zmq": """
        import zmq
        with zmq.Context() as context, context.socket(zmq.PUSH) as push, context.socket(zmq.PULL) as pull:
            pull.connect(f"tcp://127.0.0.1:{push.bind_to_random_port('tcp://127.0.0.1')}")
            push.send(source, copy=False)
            pull.recv_into(target)
    """,
    "cysignals": """
        import cysignals
        target[:] = source
    """,
    "torch": """
        import torch
        from torch.utils.data import DataLoader, TensorDataset
        for method, part in (("fork", slice(100_000)), ("spawn", slice(100_000, None))):
            rows = TensorDataset(torch.from_numpy(source[part]).view(100, -1))
            loader = DataLoader(rows, batch_size=10, num_workers=1, multiprocessing_context=method)
            target[part] = torch.cat([batch for batch, in loader]).ravel().numpy()
    """,
}


@pytest.mark.parametrize("packages", COPIES)
def test_a_library_reads_remote_pages(run, packages):
    program = JOB.format(textwrap.indent(textwrap.dedent(COPIES[packages]), "    "))
    run(program, packages, [sys.executable, "-m", "dsm", "run", "-n", "2", "--nodes", "2"])


def test_mpi4py(run):
    mpirun = shutil.which("mpirun", path=Path(sys.executable).parent) or shutil.which("mpirun")
    if mpirun is None:
        pytest.skip("mpirun is not installed")
    program = """
        from mpi4py.MPI import COMM_WORLD as world

        node = dsm.attach()
        assert (node.rank, node.size) == (world.rank, world.size)
        source, target = node.array("source", 200_000, fill=3), node.array("target", 200_000)
        if world.rank == 0:
            world.Send(source, 1)
            world.send(dsm.ref(target), 1)
        else:
            world.Recv(target, 0)
            increment(world.recv().array())
        node.barrier()
        assert (target == 4).all()
    """
    run(program, "mpi4py", [mpirun, "--allow-run-as-root", "--oversubscribe", "-n", "2", sys.executable])


def test_jupyter(run, tmp_path):
    program = """
        from nbclient import NotebookClient
        from nbformat.v4 import new_code_cell, new_notebook

        cell = "import dsm, joblib, numpy as np; a = dsm.attach().array('a', (2, 100_000))"
        pool = "joblib.Parallel(2)(joblib.delayed(np.copyto)(row, 5) for row in a)"
        cells = [new_code_cell(text) for text in (cell, pool, cell, "np.save('a.npy', a)")]
        NotebookClient(new_notebook(cells=cells), timeout=60).execute()
        assert (np.load("a.npy") == 5).all()
    """
    run(program, "nbclient ipykernel joblib", HOME=str(tmp_path))
