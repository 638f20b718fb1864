"""Runs each library in a separate program, so that its threads and signal handlers stay out of pytest."""

import importlib.util
import os
import subprocess
import sys
import textwrap

import pytest

#: Libraries in the dev extra, whose tests belong to the default suite.
DEV_PACKAGES = {"joblib", "ml_dtypes", "mpi4py", "numba", "scipy", "sklearn", "xarray"}

#: The start of every program.  `check_map` takes a function that works like `map` but uses other processes.
PRELUDE = """
import copy, io, os, pickle, sys
import numpy as np
import dsm

def increment(part):
    part += 1
    return part

def check_map(parallel_map):
    for length in (10, 300_000):  # below and above the sizes at which libraries switch to files
        shared = dsm.attach().array(None, (2, length))
        returned = list(parallel_map(increment, [shared[0], shared[1, ::-1]]))
        assert (shared == 1).all(), "the arguments were copies"
        assert all(np.shares_memory(part, shared) for part in returned), "the results were copies"
        assert list(parallel_map(np.sum, [np.ones(length)])) == [length]

def check_saves_values(dump, load):
    shared = dsm.attach().array(None, 10, fill=3)
    file = io.BytesIO()
    dump(shared, file)
    shared[:] = 4
    file.seek(0)
    assert (load(file) == 3).all()
"""


@pytest.fixture
def run(tmp_path):
    """Run a program, which must succeed.  Skip the test unless the packages in `needs` are installed."""

    def run(source, needs="", launcher=(sys.executable,), **environment):
        for package in needs.split():
            if package not in DEV_PACKAGES and not os.environ.get("DSM_TEST_LIBRARIES"):
                pytest.skip("takes too long for the default suite; run `make libraries`")
            if importlib.util.find_spec(package) is None:
                pytest.skip(f"{package} is not installed; run `make libraries`")
        main = textwrap.indent(textwrap.dedent(source), "    ")
        (tmp_path / "program.py").write_text(f"{PRELUDE}\nif __name__ == '__main__':\n{main}")
        inherited = {name: value for name, value in os.environ.items() if name != "DSM_NODE"}
        done = subprocess.run(
            [*launcher, "program.py"], cwd=tmp_path, env=inherited | environment, stdin=subprocess.DEVNULL,
            capture_output=True, text=True, timeout=110,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        assert "does not support this version" not in done.stderr

    return run


@pytest.fixture(params=["dsm.attach()", "pass"], ids=["attach first", "library first"])
def first(request):
    """The first statement of a program."""
    return request.param


@pytest.fixture
def loopback_only():
    """A launcher that runs a program in a network namespace with no interface except loopback."""
    user = ["--map-root-user"] if os.geteuid() else []
    prefix = ["env", "unshare", *user, "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if subprocess.run([*prefix, "true"], capture_output=True).returncode:
        pytest.skip("cannot create a network namespace")
    return [*prefix, sys.executable]
