"""Measures *baselines*: the best times that this machine achieves without dsm.

There are three baselines: a loopback TCP round trip between two processes that run C code, a bare SIGSEGV
with `mprotect`, and one TCP stream into untouched memory.
"""

from __future__ import annotations

import contextlib
import mmap
import multiprocessing
import os
import socket
import statistics
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from typing import Any

from dsm._native import check, ffi, lib, probe_fault

_CONTEXT = multiprocessing.get_context("spawn")
_REQUEST_BYTES = 64
_SAMPLES = 2000


@contextlib.contextmanager
def round_trips(reply: int, cpus: set[int] | None) -> Iterator[Callable[[], float]]:
    """Yield a function that measures the median round trip in µs, with replies of `reply` bytes."""
    with _child(cpus, _answer, reply) as answerer, _child(cpus, _ask, answerer.recv(), reply) as asker:

        def median_us() -> float:
            asker.send(_SAMPLES)
            return _median_us(asker.recv())

        try:
            yield median_us
        finally:
            asker.send(0)


def bare_fault_us() -> float:
    """Return the median time in µs to handle a SIGSEGV with mprotect, measured in a new process."""
    with _child(None, _fault) as pipe:
        return _median_us(pipe.recv())


@contextlib.contextmanager
def stream(nbytes: int, cpus: set[int] | None) -> Iterator[Callable[[], float]]:
    """Yield a function that measures the milliseconds to receive `nbytes` into untouched memory."""
    with _child(cpus, _send, nbytes) as sender, _connect(sender.recv()) as sock:

        def milliseconds() -> float:
            view = memoryview(mmap.mmap(-1, nbytes))
            start = time.perf_counter()
            sock.sendall(b"g")
            at = 0
            while at < nbytes:
                at += sock.recv_into(view[at : at + (1 << 20)])
            return (time.perf_counter() - start) * 1000

        yield milliseconds


def _median_us(nanoseconds: list[int]) -> float:
    return statistics.median(nanoseconds) / 1000


@contextlib.contextmanager
def _child(cpus: set[int] | None, function: Callable[..., None], *arguments: int) -> Iterator[Connection]:
    """Call ``function(pipe, *arguments)`` in a new process on `cpus`, and yield the pipe's other end."""
    ours, theirs = _CONTEXT.Pipe()
    process = _CONTEXT.Process(target=_run, args=(cpus, function, theirs, *arguments), daemon=True)
    with theirs:
        process.start()
    try:
        yield ours
    finally:
        process.join(5)


def _run(cpus: set[int] | None, function: Callable[..., None], *arguments: object) -> None:
    if cpus is not None:
        os.sched_setaffinity(0, cpus)
    function(*arguments)


def _accept(pipe: Connection) -> socket.socket:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        pipe.send(listener.getsockname()[1])
        return listener.accept()[0]


def _connect(port: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", port))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def _buffer(reply: int) -> Any:
    flags = mmap.MAP_PRIVATE | mmap.MAP_POPULATE
    return ffi.from_buffer(mmap.mmap(-1, max(_REQUEST_BYTES, reply), flags))


def _answer(pipe: Connection, reply: int) -> None:
    sock = _accept(pipe)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    check(lib.dsm_probe_answer(sock.fileno(), _buffer(reply), _REQUEST_BYTES, reply), "answer requests")


def _ask(pipe: Connection, port: int, reply: int) -> None:
    sock, buffer = _connect(port), _buffer(reply)
    while count := pipe.recv():
        samples_ns = ffi.new("uint64_t[]", count)
        code = lib.dsm_probe_ask(sock.fileno(), buffer, count, _REQUEST_BYTES, reply, samples_ns)
        check(code, "measure requests")
        pipe.send(list(samples_ns))


def _fault(pipe: Connection) -> None:
    pipe.send(probe_fault(_SAMPLES))


def _send(pipe: Connection, nbytes: int) -> None:
    sock = _accept(pipe)
    data = memoryview(bytearray(b"\1") * nbytes)
    while sock.recv(1):
        sock.sendall(data)
