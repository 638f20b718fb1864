"""A node for tests of the shim, without the rest of dsm.

Test scripts use it, each in its own process (see conftest).  `Node` creates the control blocks, tables and
frames.  `Node.manager` forks a manager that serves faults by a simple rule.  `Node.worker` starts the worker
in this process.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import mmap
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from dsm import _native
from dsm.system.processes.pidfd import open_pidfd

PAGE = mmap.PAGESIZE
#: Outside the default range, which the seccomp filters inherited from pytest may cover.
ADDRESS = 0x6E00_0000_0000
LOST, CLOSED, LIMIT = 2, 1, 5
#: The bits of a byte in an applied table (shared.h).
LEVEL, PINNED, LOCKED = 0x03, 0x40, 0x80


def memfd(name: str, size: int) -> int:
    fd = os.memfd_create(name, os.MFD_CLOEXEC)
    os.ftruncate(fd, size)
    return fd


def call_begin(op: int, object: int, a: int = 0, b: int = 0, c: int = 0) -> int:
    """Post a call to the manager and return its number.

    Raises
    ------
    BlockingIOError
        All slots are in use.
    """
    call: int = _native.lib.dsm_call_begin(op, object, a, b, c)
    return call if call >= 0 else _native.check(call, f"post call {op} of object {object}")


def until(condition: Callable[[], object], timeout_s: float = 10.0, what: str = "") -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {timeout_s} s: {what}"
        time.sleep(0.001)


def maps() -> list[str]:
    """Return the lines of /proc/self/maps for the addresses of regions."""
    with open("/proc/self/maps") as lines:
        spans = ((int(line.partition("-")[0], 16), line) for line in lines)
        return [line for low, line in spans if ADDRESS <= low < ADDRESS + (1 << 40)]


@dataclass
class Region:
    number: int
    pages: int
    shift: int
    address: int
    workers: int
    frames_fd: int = -1
    wanted_fd: int = -1
    applied_fds: list[int] = field(default_factory=list)
    expires: bool = False

    def __post_init__(self) -> None:
        self.frames_fd = memfd("frames", self.size)
        self.wanted_fd = memfd("wanted", _native.wanted_bytes(self.pages, self.expires))
        self.applied_fds = [memfd("applied", self.pages) for _ in range(self.workers)]

    @property
    def size(self) -> int:
        return self.pages << self.shift

    @property
    def frames(self) -> np.ndarray:
        return np.frombuffer(mmap.mmap(self.frames_fd, self.size), np.uint8)

    @property
    def wanted(self) -> np.ndarray:
        return np.frombuffer(mmap.mmap(self.wanted_fd, self.pages), np.uint8)

    def applied(self, worker: int = 0) -> np.ndarray:
        return np.frombuffer(mmap.mmap(self.applied_fds[worker], self.pages), np.uint8)

    def map(self, worker: int = 0) -> None:
        with mmap.mmap(self.applied_fds[worker], self.pages) as applied:
            applied.madvise(mmap.MADV_REMOVE)  # a real manager sends a new file
        _native.region_map(
            self.number, self.address, self.pages, self.shift,
            self.frames_fd, self.wanted_fd, self.applied_fds[worker],
            expiry_guard_ns=10_000_000 if self.expires else 0,
        )  # fmt: skip

    @property
    def bytes(self) -> np.ndarray:
        """The memory of the region, as a program accesses it."""
        return np.ctypeslib.as_array((ctypes.c_uint8 * self.size).from_address(self.address))

    def words(self, dtype: str = "u8") -> np.ndarray:
        return self.bytes.view(dtype)


class Node:
    """The files of one node, created before any of its processes."""

    def __init__(self, workers: int = 1) -> None:
        self.node_fd = memfd("node", _native.node_control_block_bytes())
        self.doorbell_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.control_blocks = [
            memfd("control_block", _native.worker_control_block_bytes()) for _ in range(workers)
        ]
        self.nudges = [os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK) for _ in range(workers)]
        self.error_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self.workers = workers
        self.regions: dict[int, Region] = {}

    def region(self, pages: int = 64, shift: int = 12, number: int = 1, address: int = 0,
               expires: bool = False) -> Region:  # fmt: skip
        address = address or ADDRESS + number * (1 << 36)
        shift = max(shift, PAGE.bit_length() - 1)
        self.regions[number] = Region(number, pages, shift, address, self.workers, expires=expires)
        return self.regions[number]

    def manager(self, serve: Callable[[Manager], None] | None = None, **rule: Any) -> Remote:
        """Fork the manager.  `serve` replaces its loop."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                ours.close()
                manager = Manager(self, theirs, **rule)
                (serve or Manager.run)(manager)
                status = 0
            except BaseException:
                import traceback

                traceback.print_exc()
            finally:
                os._exit(status)
        theirs.close()
        return Remote(pid, ours)

    def worker(self, manager: Remote | None, number: int = 0, **options: int) -> None:
        """Start the worker in this process and map every region."""
        settings = {
            "spin_ns": 50_000, "map_limit": 60_000, "error_pause_ns": 50_000_000, "error_fd": self.error_fd,
        } | options  # fmt: skip
        _native.worker_start(
            node_fd=self.node_fd, worker_fd=self.control_blocks[number], doorbell_fd=self.doorbell_fd,
            nudge_fd=self.nudges[number], manager_pidfd=manager.pidfd if manager else -1, **settings,
        )  # fmt: skip
        for region in self.regions.values():
            region.map(number)


class Manager:
    """A simple manager, which grants `around` pages for each fault.

    It answers faults on pages in `refuse` with an error, and those on pages in `silent` only on request.
    """

    def __init__(self, node: Node, control: socket.socket, around: int = 1,
                 refuse: dict[str, int] | None = None, silent: tuple[int, ...] = ()) -> None:  # fmt: skip
        self.node = node
        self.control = control
        self.around = around
        self.refuse, self.silent = refuse or {}, silent
        self.control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
        for number in range(node.workers):
            self.control_block.add(number, node.control_blocks[number], node.nudges[number])
        self.tables = {}
        for region in node.regions.values():
            self.add(region)
        self.epoll = select.epoll()
        self.epoll.register(control, select.EPOLLIN)
        self.done = [0] * node.workers
        self.log: list[list[int]] = []
        self.held: list[tuple[int, int]] = []
        self.spin_ns = 50_000

    def add(self, region: Region) -> None:
        tables = _native.Tables(
            self.control_block, region.number, region.pages, region.wanted_fd, region.expires
        )
        for number in range(self.node.workers):
            tables.add(number, region.applied_fds[number])
        self.tables[region.number] = tables

    def run(self) -> None:
        while True:
            events, ready = self.control_block.wait(self.epoll.fileno(), self.spin_ns, -1)
            for at in range(0, len(events), _native.EVENT_WORDS):
                self.event(events[at : at + _native.EVENT_WORDS])
            if ready and not self.ask():
                return

    def event(self, event: list[int]) -> None:
        worker, slot, op, number, a = event[:5]
        if op == _native.OP_DONE:
            self.done[worker] = max(self.done[worker], a)
            return
        if op in (_native.OP_FAULT_READ, _native.OP_FAULT_WRITE):
            self.log.append(event)
            self.fault(worker, slot, op, number, a)
        else:
            self.call(worker, slot, op, number, a)

    def fault(self, worker: int, slot: int, op: int, number: int, page: int) -> None:
        if page in self.silent:
            self.held.append((worker, slot))
            return
        if str(page) in self.refuse:
            self.control_block.complete(worker, slot, self.refuse[str(page)])
            return
        level = _native.WRITE if op == _native.OP_FAULT_WRITE else _native.READ
        count = min(self.around, self.tables[number].pages - page)
        self.tables[number].raise_(page, count, level)
        self.control_block.complete(worker, slot, 0)

    def call(self, worker: int, slot: int, op: int, number: int, a: int) -> None:
        if op == 17:  # answered only when the test releases it
            self.held.append((worker, slot))
        else:
            self.control_block.complete(worker, slot, op - 16, (number << 32) + a)

    def lower(self, number: int, page: int, count: int, level: int) -> None:
        """Revoke access, and wait until all workers have acknowledged."""
        revoked = self.tables[number].lower(page, count, level)
        self.wait_until_revoked(revoked)

    def lower_runs(self, number: int, runs: list[list[int]], level: int) -> list[tuple[int, int]]:
        """Revoke many runs, wait for the acknowledgements, and return the workers that got a command."""
        revoked = self.tables[number].lower_runs(np.array(runs, np.int64).reshape(-1, 2), level)
        self.wait_until_revoked(revoked)
        return revoked

    def wait_until_revoked(self, revoked: list[tuple[int, int]], timeout_s: float = 20.0) -> None:
        deadline = time.monotonic() + timeout_s
        while any(self.done[worker] < sequence for worker, sequence in revoked):
            assert time.monotonic() < deadline, "a worker does not acknowledge a revocation"
            events, _ = self.control_block.wait(self.epoll.fileno(), self.spin_ns, 100_000_000)
            for at in range(0, len(events), _native.EVENT_WORDS):
                self.event(events[at : at + _native.EVENT_WORDS])

    def ask(self) -> bool:
        """Carry out one request of the test.  Return False when the test is over."""
        data = self.control.recv(1 << 16)
        if not data:
            return False
        name, arguments = json.loads(data)
        answer = getattr(self, "do_" + name)(*arguments)
        self.control.send(json.dumps(answer).encode())
        return True

    def do_lower(self, *arguments: int) -> None:
        self.lower(*arguments)

    def do_lower_runs(self, number: int, runs: list[list[int]], level: int) -> list[tuple[int, int]]:
        return self.lower_runs(number, runs, level)

    def do_grant(self, number: int, page: int, count: int, level: int) -> None:
        self.tables[number].raise_(page, count, level)

    def do_set_expiry(self, number: int, page: int, count: int, end: int) -> None:
        self.tables[number].set_expiry(page, count, end)

    def do_log(self) -> list[list[int]]:
        log, self.log = self.log, []
        return log

    def do_statistics(self, worker: int = 0) -> tuple[dict[str, int], list[int]]:
        return self.control_block.statistics(worker)

    def do_held(self) -> int:
        return len(self.held)

    def do_release(self, status: int, result: int = 0) -> None:
        for worker, slot in self.held:
            self.control_block.complete(worker, slot, status, result)
        self.held = []

    def do_release_first(self, status: int) -> None:
        self.control_block.complete(*self.held.pop(0), status)

    def do_unapplied(self, worker: int, slot: int) -> bool:
        return _native.lib.dsm_unapplied(self.control_block.native, worker, slot)

    def do_toggle(self, number: int, rounds: int) -> int:
        """Grant and revoke a page many times.  Return how often it changed after its revocation."""
        self.fault = lambda worker, slot, *_: self.held.append((worker, slot))  # type: ignore[method-assign]
        tables, region = self.tables[number], self.node.regions[number]
        words = region.frames.view("u8").reshape(region.pages, -1)[:, :16]
        changed = 0
        for i in range(rounds):
            page = i % region.pages
            tables.raise_(page, 1, _native.WRITE)
            self.do_release(0)
            for _ in range(i % 7):
                os.sched_yield()
            self.wait_until_revoked(tables.lower(page, 1, _native.NONE))
            before = words[page].tobytes()
            for _ in range(1 + i % 5):
                self.wait_until_revoked([])
                os.sched_yield()
            changed += words[page].tobytes() != before
            self.poll()
        tables.raise_(0, region.pages, _native.WRITE)
        del self.fault
        self.do_release(0)
        return changed

    def do_toggle_runs(self, number: int, rounds: int) -> int:
        """Grant all pages and revoke many runs, many times.  Return how often a run changed after that."""
        self.fault = lambda worker, slot, *_: self.held.append((worker, slot))  # type: ignore[method-assign]
        tables, region = self.tables[number], self.node.regions[number]
        frames = region.frames.reshape(region.pages, -1)
        changed = 0
        for i in range(rounds):
            tables.raise_(0, region.pages, _native.WRITE)
            self.do_release(0)
            for _ in range(i % 7):
                os.sched_yield()
            pages = list(range(i % 3, region.pages, 2 + i % 7))
            self.lower_runs(number, [[page, 1] for page in pages], i // 2 % 2)
            before = frames[pages].tobytes()
            for _ in range(1 + i % 5):
                self.wait_until_revoked([])
                os.sched_yield()
            changed += frames[pages].tobytes() != before
            self.poll()
        tables.raise_(0, region.pages, _native.WRITE)
        del self.fault
        self.do_release(0)
        return changed

    def poll(self) -> None:
        events, _ = self.control_block.wait(self.epoll.fileno(), 0, 0)
        for at in range(0, len(events), _native.EVENT_WORDS):
            self.event(events[at : at + _native.EVENT_WORDS])

    def do_lower_each_while_stopped(self, number: int, level: int, pid: int) -> int:
        """Revoke page by page while process `pid` is stopped.  Return the number of commands posted."""
        os.kill(pid, signal.SIGSTOP)
        until(lambda: "T (stopped)" in Path(f"/proc/{pid}/status").read_text())
        revoked: list[tuple[int, int]] = []
        for page in range(self.tables[number].pages):
            revoked += self.tables[number].lower(page, 1, level)
        os.kill(pid, signal.SIGCONT)
        self.wait_until_revoked(revoked)
        return len(revoked)


class Remote:
    """The test's connection to the manager.  `remote.name(...)` calls `Manager.do_name(...)`."""

    def __init__(self, pid: int, control: socket.socket) -> None:
        self.pid = pid
        self.pidfd = open_pidfd(pid)
        self.control = control
        self._answer = bytearray(1 << 20)  # allocated now, because some tests use up all memory maps

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def ask(*arguments: Any) -> Any:
            self.control.send(json.dumps([name, arguments]).encode())
            return json.loads(self._answer[: self.control.recv_into(self._answer)])

        return ask

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)

    def close(self) -> None:
        self.control.close()
        _, status = os.waitpid(self.pid, 0)
        assert status == 0, f"the manager ended with {status}"


@contextlib.contextmanager
def running(
    node: Node, number: int = 0, worker: dict[str, int] | None = None, **rule: Any
) -> Iterator[Remote]:
    """Run a manager for `node`, and its worker `number` in this process."""
    manager = node.manager(**rule)
    try:
        node.worker(manager, number, **(worker or {}))
        yield manager
        manager.close()
    except BaseException:
        with contextlib.suppress(OSError):
            os.kill(manager.pid, signal.SIGKILL)
        raise
    finally:
        sys.stdout.flush()
