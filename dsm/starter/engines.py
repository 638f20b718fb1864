"""Starts the other ranks as tasks of Dask or Ray.  Each task runs its rank in a child process.

A rank needs its own main thread, for signals, and must not keep the engine's worker from answering.
"""

import contextlib
import pickle
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, Protocol

from dsm.base.settings import settings
from dsm.errors import NodeLostError, UsageError
from dsm.starter.launcher import child_environment
from dsm.system.capacity import processor_count
from dsm.system.processes.interpreter import job_hash_seed, module_command
from dsm.worker import elastic
from dsm.worker.attach import attach

_ROLE = "starter"
_POLL_S = 0.05
#: Seconds for which the end of the job waits for the tasks.
_END_S = 10.0
_ERROR_LINES = 5


class _Engine(Protocol):
    #: What the engine needs for each rank, for messages.
    unit: str

    def places(self) -> list[tuple[str, Any]]:
        """Return the host, and the engine's name for it or its worker, of each possible rank."""

    def are_local(self, places: list[Any]) -> bool:
        """Return True only if all these ranks can reach this process through its loopback interface."""

    def submit(self, place: Any, *arguments: Any) -> Any:
        """Start `_run_rank` there."""

    def wait(self, tasks: list[Any], count: int, timeout_s: float) -> list[Any]:
        """Return the tasks that have ended, once there are `count` of them or the time is over."""

    def result(self, task: Any) -> str:
        """Return the result of a task that has ended."""

    def cancel(self, task: Any) -> None:
        """Keep a task from starting, or from starting again."""


class _Dask:
    unit = "Dask worker"

    def __init__(self, client: Any) -> None:
        self._client, self._distributed = client, sys.modules["distributed"]

    def places(self) -> list[tuple[str, Any]]:
        return [(address.rpartition(":")[0], address) for address in self._client.nthreads()]

    def are_local(self, places: list[Any]) -> bool:
        if not all(map(elastic.is_loopback, places)):
            return False
        # Through a tunnel, the client also sees the loopback addresses of another host.
        return set(self._client.run(socket.gethostname, workers=places).values()) <= {socket.gethostname()}

    def submit(self, place: Any, *arguments: Any) -> Any:
        return self._client.submit(_run_on_dask, *arguments, workers=[place], pure=False)

    def wait(self, tasks: list[Any], count: int, timeout_s: float) -> list[Any]:
        with contextlib.suppress(TimeoutError):
            self._distributed.wait(tasks, timeout_s, "FIRST_COMPLETED" if count == 1 else "ALL_COMPLETED")
        return [task for task in tasks if task.done()]

    def result(self, task: Any) -> str:
        return str(task.result())

    def cancel(self, task: Any) -> None:
        task.cancel()


class _Ray:
    unit = "Ray processor"

    def __init__(self, ray: Any) -> None:
        if not ray.is_initialized():
            raise UsageError("cannot start a job on Ray: it is not running. Call ray.init() first")
        self._ray = ray

    def places(self) -> list[tuple[str, Any]]:
        nodes = [node for node in self._ray.nodes() if node["Alive"]]
        counts = [int(node["Resources"].get("CPU", 0)) for node in nodes]
        return [
            (it["NodeID"], it["NodeID"])
            for it, count in zip(nodes, counts, strict=True)
            for _ in range(count)
        ]

    def are_local(self, places: list[Any]) -> bool:
        return False

    def submit(self, place: Any, *arguments: Any) -> Any:
        there = self._ray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(place, soft=False)
        # A rank lasts as long as the job, so a reserved processor would block the program's own tasks.
        options = {"num_cpus": 0, "max_retries": 0, "scheduling_strategy": there}
        return self._ray.remote(**options)(_run_rank).remote(*arguments)

    def wait(self, tasks: list[Any], count: int, timeout_s: float) -> list[Any]:
        return list(self._ray.wait(tasks, num_returns=count, timeout=timeout_s)[0])

    def result(self, task: Any) -> str:
        return str(self._ray.get(task))

    def cancel(self, task: Any) -> None:
        self._ray.cancel(task)


def _adapter(engine: Any) -> _Engine:
    if engine is sys.modules.get("ray"):
        return _Ray(engine)
    is_dask = isinstance(engine, getattr(sys.modules.get("distributed"), "Client", ()))
    if is_dask and not engine.asynchronous:
        return _Dask(engine)
    raise UsageError(
        f"cannot start a job on a {type(engine).__name__}. Pass a synchronous Dask client, the module ray, "
        "or only keyword arguments, such as workers=4"
    )


def start(given: Any, placement: dict[str, Any], undo: contextlib.ExitStack) -> None:
    """Start a job, and attach to it as rank 0.  `undo` ends it."""
    engine = _adapter(given)
    for name in placement.keys() - {"workers"}:
        raise UsageError(f"cannot use the option {name!r} with Dask or Ray, which place the ranks. Omit it")
    places, tasks = _choose_places(engine, placement.get("workers")), list[Any]()
    size, hosts = len(places) + 1, [host for host, _ in places]
    is_local = not places or engine.are_local([place for _, place in places])
    token, seed = elastic.found(_ROLE, is_local, size), job_hash_seed()
    undo.callback(_end, engine, tasks)
    undo.callback(elastic.leave, _ROLE)
    for rank, (host, place) in enumerate(places, 1):
        tasks.append(engine.submit(place, token, rank, size, hosts.count(host), seed))
    _await_ranks(engine, tasks, size)


def _choose_places(engine: _Engine, size: int | None) -> list[tuple[str, Any]]:
    """Return a place for each rank but the first.  Only a `size` tells how many are worth waiting for."""
    deadline = time.monotonic() + settings.join_timeout
    places = engine.places()
    if size is None and not places:
        raise UsageError(
            f"cannot start the job: the cluster has no {engine.unit} yet. Pass workers=N to wait for N - 1 "
            "of them, or wait for them before this call"
        )
    while size and len(places) < size - 1:
        if time.monotonic() > deadline:
            raise UsageError(
                f"cannot start {size} ranks: each but the first needs a {engine.unit}, and the cluster has "
                f"{len(places)} after {settings.join_timeout:g} s. Add more, pass a smaller number of "
                "workers, or raise DSM_JOIN_TIMEOUT"
            )
        time.sleep(_POLL_S)
        places = engine.places()
    return sorted(places)[: size and size - 1]


def _await_ranks(engine: _Engine, tasks: list[Any], size: int) -> None:
    attachment, deadline = attach()._attachment, time.monotonic() + settings.join_timeout
    while (count := attachment.count_workers()) < size:
        for task in engine.wait(tasks, 1, _POLL_S):
            raise NodeLostError(f"cannot start rank {tasks.index(task) + 1}: {engine.result(task)}")
        if time.monotonic() > deadline:
            raise NodeLostError(
                f"cannot start the job: only {count} of {size} ranks joined within {settings.join_timeout:g} "
                "s. Check that the engine's workers are idle, or raise DSM_JOIN_TIMEOUT"
            )


def _end(engine: _Engine, tasks: list[Any]) -> None:
    with contextlib.suppress(Exception):  # the engine may have shut down first
        ended = engine.wait(tasks, len(tasks), _END_S)
        for task in (each for each in tasks if each not in ended):
            engine.cancel(task)


def _run_on_dask(token: Any, rank: int, size: int, local_size: int, seed: str) -> str:
    distributed = sys.modules["distributed"]
    distributed.secede()  # the worker's thread is free for other tasks
    return _run_rank(token, rank, size, local_size, seed, distributed.print)


def _run_rank(
    token: Any, rank: int, size: int, local_size: int, seed: str, show: Callable[..., None] = print
) -> str:
    """Return the rank's last output once it has exited.  The engine forwards what `show` prints."""
    defaults = {"OMP_NUM_THREADS": str(max(1, processor_count() // local_size)), "PYTHONUNBUFFERED": "1"}
    environment = defaults | child_environment() | {"PYTHONHASHSEED": seed}
    pipe, lines = subprocess.PIPE, list[str]()
    command = module_command("dsm.starter", "--engine")
    with subprocess.Popen(
        command, env=environment, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
    ) as child:
        assert child.stdin and child.stdout
        pickle.dump((token, rank, size), child.stdin)
        child.stdin.flush()
        for line in child.stdout:
            lines = [*lines[1 - _ERROR_LINES :], line.decode(errors="replace")]
            show(lines[-1], end="")
        child.wait()
    return "".join(lines).strip() or f"it has exited with status {child.returncode}"
