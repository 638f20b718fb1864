"""A worker is killed at any step of its block cache: at most one block is lost, and none is in two places.

`cache_steps.c` reports each store into the cache's file.  After each, `Observer` reads the file as the
manager would after a death at that point.
"""

from __future__ import annotations

import os
import platform
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dsm import _native
from dsm._native import lib
from dsm.protocol.memory.size_classes import BATCHES, BY_STEP, CAPACITIES, CLASSES, SIZES, class_of
from helpers.block_cache import FILE_BYTES, open_cache
from helpers.waiting import wait_until

HERE = Path(__file__).parent
NATIVE = Path(_native.__file__).parent
#: Exit status of `cache_steps` where a process may not trace another.
MAY_NOT_TRACE = 14
CLS = class_of(16 * 1024)
OTHER = class_of(12 * 1024)


@pytest.fixture(scope="module", params=["source order", "-O0", "-O2"])
def program(request, tmp_path_factory):
    if request.param == "source order":
        flags = ["-O2", "-DSOURCE_ORDER"]
    elif platform.machine() == "x86_64":
        flags = [request.param, "-Wl,-z,now"]  # resolve all functions before the first step
    else:
        pytest.skip("an atomic exchange may be a loop here, which never ends in single steps")
    built = tmp_path_factory.mktemp("steps") / "cache_steps"
    flags += ["-std=c11", "-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter", "-D_GNU_SOURCE"]
    subprocess.run(["gcc", *flags, f"-I{NATIVE}", HERE / "cache_steps.c", "-o", built], check=True)
    return built


class Author:
    """Writes the script.  It runs each operation on its own cache to learn the addresses."""

    def __init__(self):
        self.cache = open_cache()
        self.lines = []
        self.batches = 0
        self.next = 4096

    def _write(self, name, *arguments):
        self.lines.append(f"{name} {len(arguments)} {' '.join(map(str, arguments))}")

    def allocate(self, cls, nbytes):
        self._write("take", nbytes)
        address = lib.dsm_cache_take(self.cache.handle, nbytes, 0)
        if address:
            return address
        self.batches += 1
        batch = [self.next + 16 * at for at in range(BATCHES[cls])]
        self.next += 16 * len(batch)
        assert self.cache.fill(cls, batch, self.batches)
        self._write("fill", cls, self.batches, len(batch), *batch)
        return self.allocate(cls, nbytes)

    def free(self, cls, address, nbytes):
        self._write("put", address, nbytes, cls)
        if not lib.dsm_cache_put(self.cache.handle, address, nbytes, cls):
            self.cache.spill(cls)
            number, _ = self.cache.outbox()
            self.cache.sent(number)
            self._write("spill", cls)
            self._write("sent", number)
            self.free(cls, address, nbytes)

    def script(self):
        """Take every path: fill, empty and spill stacks of two classes, and use the outbox again."""
        sizes = {CLS: SIZES[CLS] - 5, OTHER: SIZES[OTHER]}
        blocks = [(CLS, self.allocate(CLS, sizes[CLS])) for _ in range(2 * CAPACITIES[CLS] + 1)]
        blocks += [(OTHER, self.allocate(OTHER, sizes[OTHER])) for _ in range(BATCHES[OTHER] + 1)]
        for cls, address in blocks:
            self.free(cls, address, sizes[cls])
        for cls in (CLS, OTHER, CLS) * 4:
            self.free(cls, self.allocate(cls, sizes[cls]), sizes[cls])
        tables = [len(BY_STEP), CLASSES, *BY_STEP, *CAPACITIES, *BATCHES]
        return "\n".join([" ".join(map(str, tables)), *self.lines])


class Observer:
    """Tracks where each block is, and checks the file after each store."""

    def __init__(self):
        self.cache = open_cache()
        self.words = memoryview(self.cache.map).cast("Q")
        #: Blocks that the program has, that the pool has, and all.
        self.held, self.pool, self.all = set(), set(), set()
        #: Batches that the manager sent, and the number of the last one it received.
        self.sent, self.received = {}, 0
        #: The smallest and largest correct value of each counter.
        self.least, self.most = [0] * 4, [0] * 4
        self.leaving = None
        self.losses = 0

    def check(self):
        found = self.cache.contents(self.sent, self.received)
        assert len(set(found)) == len(found)
        assert not self.held & set(found), "a block of the program goes back to the pool"
        assert not self.pool & set(found), "a block of the pool goes back to it again"
        assert self.all >= set(found)
        lost = self.all - self.held - self.pool - set(found)
        assert len(lost) <= 1
        self.losses += len(lost)
        for least, value, most in zip(self.least, self.cache.counters(), self.most, strict=True):
            assert least <= value <= most

    def begin(self, name, *arguments):
        if name == "take":
            self.most[0] += 1
            self.most[2] += arguments[0]
        elif name == "put":
            self.held.discard(arguments[0])
            self.most[1] += 1
            self.most[3] += arguments[1]
        elif name == "fill":
            self.all.update(arguments[3:])
            self.sent[arguments[1]] = arguments[3:]
        elif name == "sent":
            self.received = arguments[0]
            self.pool.update(self.leaving)
        self.check()

    def store(self, index, value):
        self.words[index] = value
        self.check()

    def end(self, name, arguments, results):
        if name == "take" and results[0]:
            assert results[0] not in self.held
            self.held.add(results[0])
            self.least[0], self.least[2] = self.most[0], self.most[2]
        elif name == "take":
            self.most[0], self.most[2] = self.least[0], self.least[2]
        elif name == "put" and results[0]:
            self.least[1], self.least[3] = self.most[1], self.most[3]
        elif name == "put":
            self.held.add(arguments[0])
            self.most[1], self.most[3] = self.least[1], self.least[3]
        elif name == "spill":
            self.leaving = results
        self.check()


def test_death_at_each_store_loses_at_most_one_block(program):
    fd = os.memfd_create("test-cache")
    try:
        os.ftruncate(fd, FILE_BYTES)
        ran = subprocess.run(
            [program, str(fd), str(FILE_BYTES)],
            input=Author().script(),
            capture_output=True,
            text=True,
            timeout=60,
            pass_fds=(fd,),
        )
    finally:
        os.close(fd)
    if ran.returncode == MAY_NOT_TRACE:
        pytest.skip("this process may not trace another")
    assert ran.returncode == 0, ran.stderr
    observer = Observer()
    operations = stores = 0
    name, arguments = "", []
    for line in ran.stdout.splitlines():
        word, *rest = line.split()
        if word == "begin":
            name, arguments = rest[0], list(map(int, rest[1:]))
            observer.begin(name, *arguments)
            operations += 1
        elif word == "store":
            observer.store(*map(int, rest))
            stores += 1
        else:
            observer.end(name, arguments, list(map(int, rest[1:])))
    assert stores > 2 * operations > 50
    assert not observer.held, "the program freed everything"
    assert observer.losses, "some deaths were between two stores"


WORKER = """
import sys
from helpers.block_cache import open_cache
from dsm._native import lib
cache, cls = open_cache(int(sys.argv[1])), int(sys.argv[2])
cache.fill(cls, range(4096, 4096 + 64 * 32, 64), 1)
while True:
    for address in [lib.dsm_cache_take_class(cache.handle, cls, 50, 0) for _ in range(20)]:
        lib.dsm_cache_put(cache.handle, address, 50, cls)
"""


@pytest.mark.parametrize("turns", [1, 1000, 10_007, 20_001])
def test_the_manager_reads_the_cache_of_a_killed_process(turns):
    cls = class_of(64)
    fd = os.memfd_create("test-cache")
    os.ftruncate(fd, FILE_BYTES)
    cache = open_cache(fd)
    worker = subprocess.Popen(
        [sys.executable, "-c", WORKER, str(fd), str(cls)],
        env=os.environ | {"PYTHONPATH": f"{HERE.parent}:{HERE.parents[1]}"},
        pass_fds=(fd,),
    )
    os.close(fd)
    try:
        wait_until(lambda: cache.counters()[0] >= turns, what="the worker's allocations")
    finally:
        worker.kill()
        assert worker.wait(timeout=10) == -signal.SIGKILL
    found = cache.contents()
    assert len(set(found)) == len(found)
    assert set(found) <= set(range(4096, 4096 + 64 * 32, 64))
    allocations, frees, allocated, freed = cache.counters()
    assert abs(32 - len(found) - (allocations - frees)) <= 1, "the counters tell how many are allocated"
    assert abs(allocated - 50 * allocations) <= 50 and abs(freed - 50 * frees) <= 50
