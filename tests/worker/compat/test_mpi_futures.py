"""The executors of mpi4py.futures send shared arrays as references.  Other messages copy them."""

import importlib.util
import os
import shutil
import sys
import textwrap
from pathlib import Path

import pytest

from helpers.commands import CommandProcess

MPIRUN = shutil.which("mpirun", path=Path(sys.executable).parent) or shutil.which("mpirun")
pytestmark = pytest.mark.skipif(not (MPIRUN and importlib.util.find_spec("mpi4py")), reason="needs mpi4py")

PRELUDE = """
import pickle, warnings
import numpy as np
from mpi4py import MPI
from mpi4py.futures import MPICommExecutor, MPIPoolExecutor
import dsm

def increment(part):
    part += 1
    return part

def open_array(name):
    return dsm.attach().open(name)

def check(pool):
    shared = dsm.attach().array("shared", (2, 300_000))
    returned = list(pool.map(increment, [shared[0], shared[1, ::-1]]))
    assert (shared == 1).all(), "the arguments were copies"
    returned.append(pool.submit(open_array, name="shared").result())
    assert all(np.shares_memory(part, shared) for part in returned), "the results were copies"
    assert pool.submit(increment, np.zeros(300_000)).result().all()
    pool.submit(np.add, np.ones(300_000), 6, out=shared[0]).result()
    assert (shared[0] == 7).all()
    assert isinstance(pool.submit(int, "x").exception(), ValueError)
    print("checked")
"""


@pytest.fixture
def mpirun(tmp_path):
    def run(ranks, main, *options):
        main = textwrap.indent(textwrap.dedent(main), "    ")
        (tmp_path / "program.py").write_text(f"{PRELUDE}\nif __name__ == '__main__':\n{main}")
        launcher = [MPIRUN, *["--allow-run-as-root"] * (os.geteuid() == 0), "--oversubscribe", "-n", ranks]
        command = [*map(str, launcher), sys.executable, *options, "program.py"]
        # Open MPI reaches a spawned worker only by TCP, and skips loopback, which may be the only interface.
        job = CommandProcess(command, tmp_path, {"OMPI_MCA_btl_tcp_if_include": "lo"})
        try:
            assert job.status() == 0, job.stderr
        finally:
            job.stop()
        assert "checked" in job.stdout and "Warning" not in job.stderr, job.stderr

    return run


@pytest.mark.parametrize("ranks, use_pkl5", [(1, False), (2, False), (2, True)])
def test_arguments_and_results_are_references_but_send_copies(mpirun, ranks, use_pkl5):
    mpirun(ranks, f"""
        early = dsm.attach().array("early", 1)
        with MPICommExecutor(use_pkl5={use_pkl5}, initializer=increment, initargs=[early]) as pool:
            if pool:
                check(pool)
                assert early[0] == 1
        copy = MPI.COMM_SELF.sendrecv(early, 0)
        assert copy == early and not np.shares_memory(copy, early)
    """)  # fmt: skip


@pytest.mark.parametrize("ranks, options", [(1, []), (3, ["-m", "mpi4py.futures"])], ids=["spawned", "ranks"])
def test_a_pool_may_start_before_any_process_attaches(mpirun, ranks, options):
    main = """
        with MPIPoolExecutor(1) as pool:
            pool.submit(abs, 1).result()
            check(pool)
    """
    mpirun(ranks, main, *options)


def test_a_task_that_cannot_be_sent_fails_alone(mpirun):
    mpirun(2, """
        node = dsm.attach()
        with MPICommExecutor() as pool:
            if pool:
                gone = node.array("gone", 3)
                node.destroy("gone")
                assert isinstance(pool.submit(increment, gone).exception(), dsm.DSMError)
                assert isinstance(pool.submit(lambda: 1).exception(), pickle.PicklingError)
                check(pool)
    """)  # fmt: skip


def test_the_programs_own_pickler_still_works(mpirun):
    mpirun(2, """
        import io

        class Pickler(pickle.Pickler):
            def reducer_override(self, what):
                return (memoryview, (what.tobytes(),)) if type(what) is memoryview else NotImplemented

        def dumps(what, protocol=None):
            file = io.BytesIO()
            Pickler(file, protocol).dump(what)
            return file.getvalue()

        MPI.pickle.__init__(dumps, pickle.loads)
        dsm.attach()
        with MPICommExecutor() as pool:
            if pool:
                check(pool)
                with warnings.catch_warnings(record=True, action="always") as caught:
                    assert pool.submit(len, memoryview(b"abc")).result() == 3
                assert "may send copies" in str(caught[0].message)
    """)  # fmt: skip
