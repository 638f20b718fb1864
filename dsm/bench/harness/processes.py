"""Starts the other programs that benchmarks need: jobs, the C compiler, ``dsm serve`` and Redis."""

import contextlib
import importlib
import importlib.util
import os
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from dsm.errors import DSMError, UsageError
from dsm.system.processes.interpreter import module_command, search_path
from dsm.system.secret import make_secret

START_S = 20.0


@contextlib.contextmanager
def compiled(name: str, *options: str) -> Iterator[Path]:
    """Compile a C file of this package into a temporary directory, and yield the path of the result.

    Raises
    ------
    UsageError
        There is no working C compiler.
    """
    source = Path(__file__).with_name(name)
    with tempfile.TemporaryDirectory(prefix="dsm-bench-") as folder:
        result = Path(folder, source.stem)
        compiler = shlex.split(os.environ.get("CC") or "cc")
        command = [*compiler, "-O2", str(source), "-o", str(result), *options]
        try:
            subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
        except (OSError, subprocess.SubprocessError) as error:
            reason = getattr(error, "stderr", None) or error
            raise UsageError(f"cannot compile {name}: {reason}. Install a C compiler, or set CC") from None
        yield result


def output_of(command: list[str], environment: dict[str, str], timeout_s: float | None) -> str:
    """Run a program and return its standard output.  Raises `DSMError` if it fails."""
    done = subprocess.run(
        command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout_s
    )
    if done.returncode:
        raise DSMError(f"`{shlex.join(command)}` ended with status {done.returncode}:\n{done.stderr.strip()}")
    return done.stdout


def result_of(command: list[str], timeout_s: float, **variables: str) -> Any:
    """Run a program with this copy of dsm and further variables; return the JSON in its last line."""
    output = output_of(command, dict(os.environ, PYTHONPATH=search_path(), **variables), timeout_s)
    return msgspec.json.decode(output.splitlines()[-1])


def missing_redis() -> str:
    """Return installation advice if the comparison with Redis cannot run; otherwise an empty string."""
    if importlib.util.find_spec("redis") is None:
        return "no baseline: redis-py is not installed; pip install 'dsm[bench]'"
    if shutil.which("redis-server") is None:
        return "no baseline: there is no redis-server; apt-get install redis-server"
    return ""


@contextlib.contextmanager
def on_processors(cpus: set[int] | None) -> Iterator[None]:
    """Restrict this process to `cpus` during the ``with`` block; new children inherit the restriction."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus or before)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextlib.contextmanager
def lease_server() -> Iterator[str]:
    """Run ``dsm serve`` on a free loopback port; yield its address."""
    server = subprocess.Popen(
        module_command("dsm", "serve", "--listen", "127.0.0.1:0", "--size", "512M", "--json"),
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "DSM_PRIVATE": "1", "PYTHONPATH": search_path()},
    )
    try:
        assert server.stdout is not None
        yield str(msgspec.json.decode(server.stdout.readline())["address"])
    finally:
        server.terminate()
        server.wait(START_S)


@contextlib.contextmanager
def redis_client() -> Iterator[Any]:
    """Run a Redis server on a free loopback port; yield a client for it."""
    redis: Any = importlib.import_module("redis")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
    password = make_secret()  # any client of Redis can write files as this user
    server = subprocess.Popen(
        ["redis-server", "-", *options], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    )
    assert server.stdin is not None
    with server.stdin:
        server.stdin.write(f"requirepass {password}\n".encode())
    client = redis.Redis(port=port, password=password)
    try:
        _wait_until_it_answers(client.ping, redis.ConnectionError)
        yield client
    finally:
        client.close()
        server.terminate()
        server.wait(START_S)


def _wait_until_it_answers(ask: Callable[[], object], refused: type[Exception]) -> None:
    deadline = time.monotonic() + START_S
    while True:
        try:
            ask()
            return
        except refused:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)
