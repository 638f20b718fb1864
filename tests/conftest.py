"""Fixtures for all tests: each test must clean up after itself, and hypothesis must be reproducible.

Each test sets a unique mark in its environment, which the processes that it starts inherit.  After the test,
no process with that mark, no manager's socket and no file in /dev/shm may remain.  Processes of a fixture for
a module or the session are checked when that ends.
"""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import tempfile
import uuid
from pathlib import Path

import hypothesis
import pytest

from dsm.base.limits import MIN_PAGE_BYTES, OS_PAGE_BYTES
from dsm.system.processes import proc
from dsm.testing.starting import ForkServer
from helpers import processes, tiers
from helpers.forked import CommandServer
from helpers.matrix import repeats
from helpers.waiting import wait_until

hypothesis.settings.register_profile(
    "default",
    max_examples=repeats(100),
    deadline=None,
    print_blob=True,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.register_profile("ci", hypothesis.settings.get_profile("default"), derandomize=True)
hypothesis.settings.load_profile("ci" if os.environ.get("CI") else "default")

# Simulations create many objects, and would spend a fifth of their time collecting garbage.
gc.set_threshold(10_000)


def pytest_configure(config):
    """Cache bytecode for this run even if none may be written beside the sources.

    The tests start hundreds of processes, which would all compile the package again.
    """
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None) and "PYTHONPYCACHEPREFIX" not in os.environ:
        directory = tempfile.TemporaryDirectory(prefix="dsm-bytecode-")
        config.add_cleanup(directory.cleanup)
        os.environ["PYTHONPYCACHEPREFIX"] = directory.name


def pytest_sessionstart():
    """Restore the signals that nohup and a shell script's background jobs ignore; children inherit that."""
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # pytest still survives it, but exec resets a handler
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)


@pytest.hookimpl(tryfirst=True)  # before -m selects tests
def pytest_collection_modifyitems(items):
    """Keep the tests of the requested shard, and mark those that `slow.toml` or `small_pages.txt` lists."""
    if shard := os.environ.get("DSM_TEST_SHARD"):
        items[:] = [item for item in items if tiers.is_in_shard(item.nodeid, shard)]
    for item in items:
        if tiers.is_slow(str(item.path).removeprefix(f"{tiers.TESTS}/"), item.name):
            item.add_marker(pytest.mark.slow)
        if OS_PAGE_BYTES > MIN_PAGE_BYTES and item.nodeid.split("[")[0] in tiers.NEED_SMALL_PAGES:
            item.add_marker(pytest.mark.skip("assumes pages of 4 KiB"))


def pytest_collection_finish():
    """Exclude the modules and the collected tests from garbage collection."""
    gc.collect()
    gc.freeze()


def _fail_if_processes_remain(name: str, value: str, when: str) -> None:
    """Fail if processes with this mark remain.  Kill them first, so that they do not disturb other tests."""
    try:
        wait_until(lambda: not processes.processes_marked(name, value), processes.END_S)
    except AssertionError:
        left = processes.processes_marked(name, value)
        described = [processes.describe(pid) for pid in left]
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if described:
            pytest.fail(f"processes remain {when}:\n" + "\n".join(described), pytrace=False)


@pytest.fixture(scope="session", autouse=True)
def _clean_session(tmp_path_factory):
    mark = uuid.uuid4().hex
    os.environ[processes.SESSION_MARK] = mark
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # its threads would spin in every new process
    os.environ["DSM_HINTS"] = "off"  # whether a short test prints one depends on the machine's load
    os.environ["DSM_FAILURE_TIMEOUT"] = "0"  # on a busy machine, healthy nodes can be silent for seconds
    # A killed Open MPI job would leave its segments in /dev/shm.
    os.environ.update(OMPI_MCA_btl_sm_backing_directory=str(tmp_path_factory.mktemp("mpi")))
    os.environ["DASK_TEMPORARY_DIRECTORY"] = str(tmp_path_factory.mktemp("dask"))  # it leaves lock files
    # Child processes import the package under test, whatever their working directory is.
    root = str(Path(__file__).parents[1])
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))
    with ForkServer(["pytest", "helpers.processes", "numpy.random"]):
        yield
    _fail_if_processes_remain(processes.SESSION_MARK, mark, "after the last test")


@pytest.fixture(scope="session")
def command_server(_clean_session):
    with contextlib.closing(CommandServer()) as server:
        yield server


@pytest.fixture
def forked_commands(command_server):
    """Fork the test's ``python -m dsm`` commands instead of starting interpreters; see `helpers.forked`."""
    with command_server.forking():
        yield


@pytest.fixture(autouse=True)
def _clean_test(_clean_session):
    mark = uuid.uuid4().hex
    os.environ[processes.TEST_MARK] = mark
    running = set(proc.processes())
    descriptors = proc.descriptors("self")
    files = processes.shared_memory_files()
    yield
    os.environ.pop(processes.TEST_MARK, None)
    # Reading every environment takes longer than most tests.  A new process that is gone may have forked.
    new_environments = map(proc.environment, set(proc.processes()) - running)
    if any(not each or each.get(processes.TEST_MARK) == mark for each in new_environments):
        _fail_if_processes_remain(processes.TEST_MARK, mark, "after this test")

    def sockets_left() -> set[str]:
        # Sockets of tests that pytest-xdist runs at the same time belong to other processes.
        new = proc.descriptors("self") - descriptors
        return new and new & {f"socket:[{inode}]" for inode in proc.manager_sockets().values()}

    wait_until(lambda: not sockets_left(), processes.END_S, "managers' sockets are closed")
    wait_until(
        lambda: processes.shared_memory_files() <= files, processes.END_S, "nothing new lies in /dev/shm"
    )
