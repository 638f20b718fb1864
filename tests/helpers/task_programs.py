"""Clients of Dask and Ray that check their own results: ``python -m helpers.task_programs ENGINE NAME``."""

import asyncio
import contextlib
import importlib
import io
import operator
import os
import select
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm.inspection import ask_status
from dsm.system.processes import proc
from dsm.system.processes.pidfd import open_pidfd
from dsm.worker import elastic
from helpers import documentation, engine_programs
from helpers.other_python import OWN_VERSION, other_python
from helpers.processes import all_processes_marked
from helpers.task_engines import TIMEOUT_S, DaskEngine, RayEngine, managers
from helpers.waiting import wait_until


def wait_for_managers(count):
    wait_until(lambda: len(managers()) == count, TIMEOUT_S, f"{count} managers")


def cluster_id():
    return dsm.attach().cluster


def run_example(engine, *arguments):
    script = documentation.ROOT / f"examples/clusters/on_{sys.argv[1]}.py"
    example = engine.spawn("alpha", script, *arguments, stdout=subprocess.PIPE)
    output, _ = example.communicate(timeout=TIMEOUT_S)
    assert example.returncode == 0
    return output


def check_references(engine):
    a = dsm.attach().array(None, (4, 1000))
    view = a[::-2, 5:]
    for value, argument in enumerate([view, engine.put(view), engine.submit("alpha", lambda: view)], 1):
        engine.call("beta", np.copyto, argument, value)
        assert a.sum() == value * view.size
        a[:] = 0
        assert engine.call("beta", lambda: a.sum()) == 0
    created = engine.submit("beta", lambda: {"x": dsm.attach().from_array(None, np.arange(3))})
    engine.call("alpha", lambda result: result["x"].put(0, 7), created)
    assert engine.get(created)["x"].tolist() == [7, 1, 2]
    records = a.view([("x", "f8")], np.recarray)
    assert np.shares_memory(engine.call("beta", lambda same: same, records).x, a)


def add_and_fail(array):
    array += 1
    raise ZeroDivisionError


def check_failing_tasks(engine):
    node = dsm.attach()
    a, gate = node.from_array(None, np.ones(30_000), consistency="release"), node.event("gate")
    with pytest.raises(ZeroDivisionError):
        engine.call("beta", add_and_fail, a)
    assert a.mean() == 2

    queued = engine.submit("beta", lambda array, _: array.sum(), a, engine.submit("beta", gate.wait))
    results = [engine.submit("alpha", lambda value: value, each) for each in (a, 7)]
    list(map(engine.get, results))  # the scheduler now has the earlier tasks too
    node.destroy(a)
    gate.set()
    for future in (queued, engine.submit("beta", np.add, *results)):
        with pytest.raises(Exception, match="was destroyed"):
            engine.get(future)
    assert engine.call("beta", int, results[1]) == 7
    with pytest.raises((dsm.ClosedError, TypeError)) as refusal:  # Dask wraps the error
        engine.submit("beta", np.sum, a)
    assert isinstance(refusal.value.__cause__ or refusal.value, dsm.ClosedError)


def check_secret_is_hidden():
    (secret,) = {proc.environment(pid)["DSM_SECRET"] for pid in managers()}
    for pid in set(all_processes_marked("HOME", str(Path.home()))):
        assert secret not in str(proc.command_line(pid))
        assert pid in managers() or secret not in str(proc.environment(pid))
    files = [path for path in Path.home().parent.rglob("*") if path.is_file()]
    assert [path for path in files if secret.encode() in path.read_bytes()] == []


def three_programs(engine):
    engine.environment["DASK_LOGGING__DISTRIBUTED"] = "debug"
    engine.start(alpha=2, beta=2)
    engine.connect()
    places = ["alpha", "alpha", "beta", "beta"]
    for program in (engine_programs.jacobi, engine_programs.columns, engine_programs.lose_worker):
        futures = [engine.submit(host, program, rank, 4) for rank, host in enumerate(places)]
        assert list(map(engine.get, futures)) == places
    check_failing_tasks(engine)
    check_references(engine)
    assert dsm.attach().nodes == (0, 1)
    assert dsm.attach().rank == 0 != engine.call("beta", lambda: dsm.attach().rank)
    for needs_size in (lambda: dsm.attach().size, lambda: dsm.attach().barrier()):
        with pytest.raises(dsm.UsageError, match="Under Dask or Ray"):
            engine.call("beta", needs_size)
    check_secret_is_hidden()
    engine.disconnect()
    wait_for_managers(0)


class Doubler:
    def __init__(self, array):
        self.array = array

    def double(self):
        self.array *= 2


class AsyncDoubler(Doubler):
    async def double(self):
        self.array *= 2


def settings(engine):
    engine.start(alpha=1, beta=1)
    os.environ.update(DSM_CONSISTENCY="release", DSM_MEMORY="64M")
    engine.connect()
    check_references(engine)
    a = engine.call("beta", lambda: dsm.attach().array("a", 30_000))
    assert dsm.attach().arrays()["a"].consistency == "release"
    assert [proc.environment(pid)["DSM_MEMORY"] for pid in managers()] == ["64M"] * 2
    assert [node.tls for node in ask_status(elastic._enrollment.address).nodes] == [True, True]
    protected = dsm.attach().array(None, 3, fill=1, writer=0)
    assert engine.call("beta", np.sum, protected) == 3
    with pytest.raises(dsm.NotPermittedError):
        engine.call("beta", operator.setitem, protected, 0, 2)
    if isinstance(engine, RayEngine):
        on_beta = engine.ray.remote(resources={"beta": 0.5}, num_cpus=0)
        actors = [on_beta(cls).remote(a) for cls in (Doubler, AsyncDoubler)]
        calls = [actor.double.remote for actor in actors]
    else:
        calls = [lambda: engine.submit("beta", AsyncDoubler(a).double)]
    for value, call in enumerate(calls * 3, 1):
        a[:] = value
        engine.get(call())
        assert (a == 2 * value).all()


def profile(engine):
    engine.start(alpha=1, beta=1)
    os.environ["DSM_PROFILE"] = "profile"
    engine.connect()
    a = dsm.attach().from_array("a", np.ones(30_000))
    assert engine.call("beta", np.sum, a) == len(a)


def store_together(amount):
    node = dsm.attach()
    started = node.atomic("started", relaxed=True)
    hits = node.array("hits", 1, "i8", consistency="release")
    hits[0] = amount
    started.fetch_add(1)
    wait_until(lambda: started.load() == 2, TIMEOUT_S, "the other task")


def racing_tasks(engine):
    engine.start(beta=1, gamma=1)
    os.environ["DSM_CHECK_RACES"] = "on"
    engine.connect()
    for task in [engine.submit("beta", store_together, 1), engine.submit("gamma", store_together, 2)]:
        engine.get(task)


class ColumnWriter:
    def write(self, rank):
        return engine_programs.columns(rank, 64)


def threaded_writers(engine):
    hosts = ["beta", "gamma"]
    if isinstance(engine, DaskEngine):
        engine.start()
        for host in hosts:
            engine.add_host(host, 1, threads=32)
        engine.connect()
        futures = [engine.submit(hosts[rank % 2], ColumnWriter().write, rank) for rank in range(64)]
    else:
        engine.start(beta=1, gamma=1)
        engine.connect()
        writer = engine.ray.remote(max_concurrency=32)(ColumnWriter)
        actors = [writer.options(resources={host: 1}).remote() for host in hosts]
        futures = [actors[rank % 2].write.remote(rank) for rank in range(64)]
    assert list(map(engine.get, futures)) == hosts * 32


def count(counter, stop):
    rounds = 0
    while not rounds or not stop.wait(0.05):
        with dsm.attach().lock("counter"):
            counter += 1
        rounds += 1
    return rounds


def hosts_come_and_go(engine):
    engine.start(beta=1)
    os.environ["DSM_REPLICAS"] = "1"
    engine.connect()
    node = dsm.attach()
    counter, stop = node.array("counter", 1), node.event("stop")
    counting = engine.submit("beta", count, counter, stop)
    wait_until(lambda: counter[0], TIMEOUT_S)
    earlier = managers()
    protected = node.array("protected", 3, fill=1, writer=0)
    engine.add_host("gamma", 1)
    with pytest.raises(dsm.NotPermittedError, match="'protected'"):
        engine.call("gamma", np.copyto, protected, 2)
    assert engine.call("gamma", np.sum, protected) == 3
    a = engine.call("gamma", lambda: dsm.attach().from_array(None, np.ones(5000)))
    (manager,) = managers() - earlier
    os.kill(manager, signal.SIGKILL)
    wait_until(lambda: node.nodes == (0, 1), TIMEOUT_S)
    assert engine.call("gamma", lambda array: np.add(array, 1, out=array).sum(), a) == 10_000
    assert node.nodes == (0, 1, 3)
    if isinstance(engine, DaskEngine):
        engine.client.retire_workers(engine.workers_on("gamma"))
    else:
        os.kill(engine.call("gamma", os.getppid), signal.SIGTERM)  # the raylet
    wait_for_managers(2)
    stop.set()
    assert engine.get(counting) == counter[0]
    assert a.sum() == 10_000


def data_outlives_workers(engine):
    engine.start(gamma=1)
    engine.connect()
    a, pid = engine.call("gamma", lambda: (dsm.attach().from_array(None, np.ones(5000)), os.getpid()))
    for victim in [*(child.pid for child in proc.children(pid)), pid]:
        os.kill(victim, signal.SIGKILL)
    assert engine.call("gamma", np.sum, a) == 5000
    if isinstance(engine, DaskEngine):
        engine.client.restart(TIMEOUT_S)
        pid = engine.call("gamma", os.getpid)
        engine.client.retire_workers(engine.workers_on("gamma"))
        wait_until(lambda: not proc.is_alive(pid), TIMEOUT_S)
        assert a.sum() == 5000
        engine.client.shutdown()
        wait_for_managers(0)


def failed_access(engine):
    def fill():
        dsm.attach().array("large", 10**7)[:] = 1

    engine.start(beta=1)
    os.environ["DSM_MEMORY"] = "16M"
    engine.connect()
    with pytest.raises(dsm.LimitError):
        engine.call("beta", fill)
    assert engine.call("beta", lambda: 1) == 1


def unreachable(engine):
    engine.start(beta=1)
    os.environ["DSM_JOIN_TIMEOUT"] = "15"
    engine.connect()
    first = socket.gethostbyname("alpha")
    port = elastic._enrollment.client_token.join_token.addresses[0].partition(":")[2]
    rule = f"ip rule add to {first} ipproto tcp dport {port} prohibit"
    subprocess.run([Path.home().parent / "on-gamma", *rule.split()], check=True)
    message = f"host gamma cannot reach .* {first}:{port}"
    if isinstance(engine, DaskEngine):
        with pytest.warns(UserWarning, match=message):
            engine.add_host("gamma", 1).wait(TIMEOUT_S)
    else:
        engine.add_host("gamma", 1)
        for _ in range(2):
            with pytest.raises(dsm.NodeLostError, match=message):
                engine.call("gamma", os.getpid)
    assert engine.call("beta", cluster_id) == cluster_id()
    assert len(managers()) == 2


def start_idle_client(engine):
    task = (
        "c.submit(dsm.attach).result()"
        if isinstance(engine, DaskEngine)
        else "ray.get(ray.remote(dsm.attach).remote())"
    )
    code = f"import dsm, signal; {engine.connect_code}; {task}; print('ready', flush=True); signal.pause()"
    client = engine.spawn("alpha", "-c", code, stdout=subprocess.PIPE)
    assert b"ready\n" in client.stdout and len(managers()) == 2
    return client


def clients_in_turn(engine):
    engine.start(beta=1)
    start_idle_client(engine).kill()
    wait_for_managers(0)

    with (
        dsm.attach(),
        pytest.raises(dsm.UsageError, match=r"host beta cannot join.* before the first dsm.attach"),
    ):
        engine.connect()
        engine.call("beta", cluster_id)
    engine.disconnect()

    engine.connect()
    assert engine.call("beta", cluster_id) == cluster_id()
    if isinstance(engine, DaskEngine):
        code = f"import dsm; {engine.connect_code}; dsm.attach().array('guest', 1)[0] = 5"
        assert engine.spawn("gamma", "-c", code).wait(TIMEOUT_S) == 0
        assert engine.call("beta", lambda: dsm.attach().open("guest")[0]) == 5
    engine.disconnect()

    assert b"nodes: 2, checked" in run_example(engine, engine.address)
    wait_for_managers(0)


def notebook(engine):
    recipes, _ = documentation.read(documentation.ROOT / "docs/recipes.md")
    (recipe,) = [each for each in recipes if each.name == "notebook.py"]
    engine.start(gamma=1)
    code = recipe.text * 2  # users run a cell again
    client = engine.spawn("alpha", "-c", code, stdout=subprocess.PIPE, text=True)
    assert client.communicate(timeout=TIMEOUT_S)[0] == recipe.prints * 2
    assert client.returncode == 0
    wait_for_managers(0)


def large_arrays(engine):
    from dask.array import from_array, full

    engine.start(beta=1)
    engine.connect()
    node, pid = dsm.attach(), engine.call("beta", os.getpid)
    a = node.array("a", (40, 1 << 20), page_size=1 << 20)  # more than the worker's memory limit
    full(a.shape, 2.0, chunks=(1, -1)).store(a, lock=False)
    chunks = from_array(a, chunks=(10, -1)).persist()
    assert chunks.sum().compute() == engine.client.submit(lambda: a.sum()).result() == 2 * a.size
    assert node.statistics().pages_in == 0
    assert sum(engine.client.nbytes().values()) < 100_000
    engine.client.run(
        lambda dask_worker: dask_worker.periodic_callbacks["memory_monitor"].callback(), nanny=True
    )
    assert engine.call("beta", os.getpid) == pid


def example_on_two_hosts(engine):
    engine.start(beta=1, gamma=1)
    assert b"checked" in run_example(engine, engine.address)


def local_example(engine):
    engine.environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
    assert b"nodes: 1, checked" in run_example(engine)


def stopped_and_killed(engine):
    engine.start(beta=1)
    os.environ["DSM_JOIN_TIMEOUT"] = "3"
    elastic.found("test")
    (first,) = managers()
    os.kill(first, signal.SIGSTOP)
    with pytest.raises(dsm.NodeLostError, match=f"host beta .*{socket.gethostbyname('alpha')}:"):
        engine.connect()
    os.kill(first, signal.SIGCONT)
    elastic.leave("test")
    del os.environ["DSM_JOIN_TIMEOUT"]

    engine.client.register_plugin(dsm.dask.Plugin())
    assert engine.call("beta", cluster_id) == cluster_id()
    engine.client._timeout = 1  # how long it tries to reconnect
    engine.scheduler.kill()
    wait_for_managers(0)


def hook_reused_and_head_killed(engine):
    engine.environment["RAY_gcs_rpc_server_reconnect_timeout_s"] = "5"
    engine.start(beta=1)
    hook, first = dsm.ray.Hook(), cluster_id()
    engine.connect(hook)
    engine.disconnect()
    engine.connect(hook)
    assert engine.call("beta", cluster_id) == cluster_id() != first
    engine.disconnect()
    wait_for_managers(0)

    start_idle_client(engine)
    daemons = [daemon for child in proc.children(os.getpid()) for daemon in proc.children(child.pid)]
    for daemon in daemons:
        for agent in proc.children(daemon.pid):  # Ray leaves some of these behind
            engine.callback(kill_if_alive, agent.pid, open_pidfd(agent.pid))
    os.kill(next(daemon.pid for daemon in daemons if daemon.name == "gcs_server"), signal.SIGKILL)
    wait_for_managers(0)


def kill_if_alive(pid, pidfd):
    with contextlib.suppress(ProcessLookupError):
        if not select.select([pidfd], [], [], 0)[0]:
            os.kill(pid, signal.SIGKILL)


def refusals(_engine):
    for name, value in {
        "DSM_METADATA": "etcd",
        "DSM_CHECKPOINT": ".",
        "DSM_MEMORY": "lots",
        "RAY_kill_child_processes_on_worker_exit_with_raylet_subreaper": "true",
    }.items():
        os.environ[name] = value
        with pytest.raises(dsm.UsageError, match=name):
            dsm.ray.Hook()()
        del os.environ[name]


def newer_engine(_engine):
    extra = sys.argv[1]
    module, name = {
        "dask": ("dask.tokenize", "_normalize_pickle"),
        "ray": ("ray._common.serialization", "pickle"),
    }[extra]
    delattr(importlib.import_module(module), name)
    for _ in range(2):
        with pytest.raises(dsm.UsageError, match=f"on host alpha: it needs {module}:{name}.* Upgrade dsm"):
            getattr(dsm, extra)


def one_process(_engine):
    import dask.array
    import distributed

    distributed.utils._get_ip = lambda *_, **__: "127.0.0.1"  # it would look up the route to a public address
    prefix = f"inproc://127.0.0.1/{os.getpid()}"
    options = dict(processes=False, n_workers=1, host=f"{prefix}/worker", dashboard_address="127.0.0.1:0")
    options["scheduler_kwargs"] = {"host": f"{prefix}/scheduler"}

    async def asynchronously():
        async with distributed.Client(asynchronous=True, **options) as client:
            for _ in range(2):
                await client.register_plugin(dsm.dask.Plugin())
            assert await client.submit(cluster_id) == cluster_id()
            assert "127.0.0.1:0" in proc.command_line(*managers())

    asyncio.run(asynchronously())
    wait_for_managers(0)

    a = dsm.attach().array("a", (2, 1000))
    with distributed.Client(**options) as client:
        client.register_plugin(dsm.dask.Plugin())
        ordinary = np.ones(1000)
        total = dask.array.from_array(a[0], chunks=300) + dask.array.from_array(ordinary)
        a[0] = ordinary[:] = 5
        total.store(a[1])
    assert (a[1] == 6).all(), "from_array copies only ordinary arrays, and an earlier cluster stays"


def serial_script(engine):
    engine.start(beta=2, gamma=1)
    given = engine.connect_plainly()
    for _ in range(2):
        with dsm.start(given) as node, contextlib.redirect_stdout(io.StringIO()) as output:
            assert dsm.start(given) is node
            exec(engine_programs.SERIAL_SCRIPT, {"node": node, "__name__": "__main__"})
            node.parallel(lambda: print("hello"))
        assert sorted(output.getvalue().split()) == sorted(
            ["serial", "4", "alpha", "beta", "beta", "gamma", *["hello"] * 4]
        )
        wait_for_managers(0)


def serial_script_with_late_workers(engine):
    engine.start()
    given = engine.connect_plainly(awaits_workers=False)
    with pytest.raises(dsm.UsageError, match=r"has no (Dask worker|Ray processor) yet"):
        dsm.start(given)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(dsm.UsageError, match=r"has 0 after 0\.2 s"):
        patch.setenv("DSM_JOIN_TIMEOUT", "0.2")
        dsm.start(given, workers=2)
    os.environ["DSM_JOIN_TIMEOUT"] = str(TIMEOUT_S)
    with ThreadPoolExecutor() as pool:
        adding = pool.submit(engine.add_host, "gamma", 1)
        with dsm.start(given, workers=2) as node:
            assert engine.call("gamma", abs, -1) == 1
            assert node.parallel(socket.gethostname) == ["alpha", "gamma"]
        adding.result()


def serial_script_beside_the_scheduler(engine):
    import distributed

    engine.spawn("alpha", "-m", "distributed.cli.dask_scheduler", "--host=0.0.0.0", "--no-dashboard")
    with distributed.Client("127.0.0.1:8786", timeout=TIMEOUT_S) as client:
        engine.spawn(
            "alpha", "-m", "distributed.cli.dask_worker", "127.0.0.1:8786", "--no-dashboard", "--no-nanny"
        )
        client.wait_for_workers(1, TIMEOUT_S)
        with dsm.start(client):
            assert "127.0.0.1:0" in proc.command_line(*managers())
        engine.address = "alpha:8786"
        engine.add_host("beta", 1)
        client.wait_for_workers(2, TIMEOUT_S)
        with dsm.start(client) as node:
            assert sorted(node.parallel(socket.gethostname)) == ["alpha", "alpha", "beta"]


def serial_script_with_other_python(engine):
    python, version = other_python()
    engine.start(beta=1)
    given = engine.connect_plainly(setup=lambda: setattr(sys, "executable", python))
    with pytest.raises(dsm.UsageError, match=f"beta runs Python {version}, .* runs Python {OWN_VERSION}"):
        dsm.start(given)
    wait_for_managers(0)


if __name__ == "__main__":
    with {"dask": DaskEngine, "ray": RayEngine}[sys.argv[1]]() as engine:
        globals()[sys.argv[2]](engine)
