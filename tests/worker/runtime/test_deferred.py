"""A worker loads its less common features on first use, whenever that happens."""

import signal
import subprocess
import sys
import typing

import pytest

import dsm
from dsm.services.worker.node_services import StoreCalls
from dsm.testing import Cluster


@pytest.fixture(scope="module")
def address():
    with Cluster(nodes=1, workers=0) as cluster:
        yield cluster.managers[0].socket


@pytest.fixture
def run(address, monkeypatch):
    """Return a function that runs a program in a new worker, and returns its output."""
    monkeypatch.setenv("DSM_NODE", address)
    monkeypatch.delenv("DSM_PRIVATE", raising=False)

    def run(program):
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout.strip()

    return run


PLAIN = """
import atexit, logging, sys, numpy, msgspec
before = set(sys.modules)
atexit.register(lambda: print(*sys.modules.keys() - before))
import dsm
with dsm.attach() as node, node.lock("plain"):
    node.array(None, 10)[:] = 1
    node.barrier("plain", 1)
"""
UNUSED = {
    "asyncio", "dataclasses", "hashlib", "multiprocessing", "queue", "ssl",
    "subprocess", "tempfile", "dsm.protocol.coherence", "dsm.services", "dsm.system.join_token",
    "dsm.worker.checkpoints", "dsm.worker.files.saving",
}  # fmt: skip


def test_a_worker_with_arrays_locks_and_barriers_imports_no_other_features(run):
    loaded = set(run(PLAIN).split())
    assert "dsm.worker.node" in loaded
    assert loaded & UNUSED == set()


def test_a_manager_starts_without_the_slow_modules_of_rare_features(run):
    program = PLAIN.partition("import dsm")[0] + "import dsm.manager.__main__ as main; main._arguments([])"
    loaded = set(run(program).split())
    assert "dsm.manager.manager" in loaded
    assert loaded & {"asyncio", "pathlib", "shutil", "ssl", "tempfile"} == set()


def test_a_launcher_starts_without_the_slow_modules_of_workers(run):
    loaded = set(run("import sys, dsm.cli.run; print(*sys.modules)").split())
    assert "dsm.launch.job" in loaded
    assert loaded & {"msgspec", "numpy"} == set()


def test_a_node_has_all_methods_for_pages_and_objects():
    for name in dir(StoreCalls):
        if callable(getattr(StoreCalls, name)) and not name.startswith("__"):
            assert getattr(dsm.Node, name) is getattr(StoreCalls, name)


#: Calls `interrupt` in the middle of the import.
INTERRUPTED = """
import dsm, os, signal, sys, threading
node, started = dsm.attach(), threading.Event()
def use():
    node.heap("heap").alloc(100).free()
    os.write(1, b"used ")
name = "dsm.services.worker.heaps.debug"
sys.addaudithook(lambda event, args: event == "import" and args[0] == name and interrupt())
"""
BY_A_SIGNAL = """
def interrupt():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    started.wait(20)
signal.signal(signal.SIGUSR1, lambda *_: (started.set(), use()))
use()
"""
BY_A_FORK = """
importing = threading.Event()
def interrupt():
    importing.set()
    started.wait(20)
os.register_at_fork(before=started.set)
threading.Thread(target=use).start()
importing.wait(20)
if os.fork() == 0:
    signal.alarm(20)
    use()
    os._exit(0)
os.wait()
"""


@pytest.mark.parametrize("how", [BY_A_SIGNAL, BY_A_FORK], ids=["signal", "fork"])
def test_a_feature_can_be_used_while_it_is_loading(run, how):
    assert run(INTERRUPTED + how) == "used used"


BY_A_FAILING_HANDLER = """
def interrupt():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    started.wait(20)
def fail(*_):
    started.set()
    raise RuntimeError("from the handler")
signal.signal(signal.SIGUSR1, fail)
try:
    use()
except RuntimeError as error:
    print(error)
"""


def test_the_error_of_a_signal_handler_ends_the_wait_for_a_feature(run):
    assert run(INTERRUPTED + BY_A_FAILING_HANDLER) == "from the handler"


LATE_MULTIPROCESSING = """
import atexit, dsm
node = dsm.attach()
a = node.array(None, 1)
atexit.register(node.event("exiting").set)
import multiprocessing
def child():
    theirs.recv()[0] = 7
    print(a[0], node.event("exiting").wait(20))
ours, theirs = multiprocessing.Pipe()
ours.send(a)
multiprocessing.get_context("fork").Process(target=child).start()
"""


def test_multiprocessing_imported_after_attach_sends_references_and_joins_its_children_last(run):
    assert run(LATE_MULTIPROCESSING) == "7.0 True"


NO_DESCRIPTORS = """
import dsm, resource
node, limits = dsm.attach(), resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
try:
    node.leases()
except dsm.LimitError:
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    print(node.leases())
"""


def test_loading_can_be_retried_after_it_has_reached_a_limit(run):
    assert run(NO_DESCRIPTORS) == "[]"


#: As when no memory map is left: new threads die, and imports fail.
NO_MEMORY = """
import dsm, importlib, os, sys
from dsm.worker.runtime import deferred
node = dsm.attach()
def refuse(name):
    raise MemoryError
deferred._try_import = importlib.import_module = refuse
sys.unraisablehook = lambda error: None
deferred._THREAD_WAIT_S = 1000
if not os.fork():
    os._exit(0)
print(os.wait()[1])
"""


def test_a_fork_does_not_wait_for_importing_threads_that_have_died(run):
    assert run(NO_MEMORY) == "0"


TOO_LATE = """
import dsm
def generate(node):
    try:
        yield
    finally:
        try:
            node.leases()
        except dsm.UsageError as error:
            print(error)
next(suspended := generate(dsm.attach()))
"""


def test_a_first_use_after_imports_have_shut_down_says_what_to_do(run):
    assert run(TOO_LATE).endswith("Make this call in an atexit function")


def test_annotations_with_deferred_types_can_be_resolved():
    methods = {name: each for name, each in (vars(dsm.Group) | vars(dsm.Node)).items() if callable(each)}
    hints = {name: typing.get_type_hints(method) for name, method in methods.items()}
    assert hints["heap"]["return"] is dsm.Heap


def test_the_imports_at_exit_do_not_hide_ctrl_c():
    program = "import dsm\nclass A: __del__ = id\ndsm.attach()\nraise KeyboardInterrupt"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert done.returncode == -signal.SIGINT
