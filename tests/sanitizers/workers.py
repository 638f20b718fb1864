"""Workers that make every kind of request, without mapping memory or blocking.

Their programs are generators, which yield a condition wherever a thread would wait.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import select
import socket

import numpy as np

from dsm._native import (
    OP_ANNOUNCE,
    OP_FAULT_READ,
    OP_FAULT_WRITE,
    OP_LOAD_ROWS,
    OP_NO_REPLY,
    OP_WRITE_ROWS,
    READ,
    WRITE,
    ffi,
    lib,
)
from dsm.base.limits import MIN_STALENESS_NS
from dsm.base.types import JOB_BARRIER, RegionOptions
from dsm.protocol.coherence.rows.base import PIECE, parse_operation
from dsm.protocol.wire import control
from dsm.protocol.wire.calls import WITH_VALUE, Op, Parties
from dsm.protocol.wire.races import ReportRaces

BLOCK = 4096
#: Name -> pages, page size and consistency.  Few pages make the nodes meet, many make them prefetch, and the
#: last region exceeds the smallest memory limit.
REGIONS = {
    "a": (4, BLOCK, "sequential"), "b": (96, BLOCK, "sequential"), "c": (3, 32 * BLOCK, "sequential"),
    "d": (2, BLOCK, "release"), "e": (160, BLOCK, "release"), "f": (2, 32 * BLOCK, "release"),
    "g": (4, BLOCK, "bounded"), "h": (6144, BLOCK, "sequential"),
}  # fmt: skip
ROW_OPERATIONS = (
    *("take", "load", "store", "store") * 2, "<f8 <f8", "<f4 <f4", "<f4 <f8", "|b1 |b1", "|u1 |u1",
    "<u2 <u2", "<u4 <u4", "<u8 <u8", "<c16 <c16", "bfloat16 bfloat16", "bfloat16 <f4", "bfloat16 <f8",
)  # fmt: skip
_ATOMIC_OPS = [op for op in Op if op.name.startswith("ATOMIC")]
#: The last slot reports full barriers (hooks.c).
_SLOTS = 255
_LONGEST_RUN = 200


def random_changes(random):
    """Return 1 for one run of a block, or for a few, half, most or all bytes.  Each has another encoding."""
    limit, start = random.choice((None, 1, 24, 128, 240, 256)), random.randrange(BLOCK)
    if limit is None:
        return np.isin(np.arange(BLOCK), range(start, start + 100)).view("u1")
    return (np.frombuffer(random.randbytes(BLOCK), "u1").astype(int) < limit).view("u1")


def random_pieces(random, operation, blocks, count):
    pieces, items, most = [], 0, BLOCK // operation.item_bytes
    for _ in range(count):
        length = random.choice((1, 16, random.randint(1, most), most))
        start = random.choice((0, most - length, random.randint(0, most - length))) * operation.item_bytes
        pieces.append((random.randrange(blocks) * BLOCK + start, items, length, 0))
        items += length
    return np.array(pieces, PIECE)


class Region:
    def __init__(self, info, fds):
        self.number, self.pages, self.page_size = info.region, info.pages, info.options.page_size
        self.blocks, self.frames_fd = info.size // BLOCK, fds[0]
        self.wanted, self.applied = mmap.mmap(fds[1], info.pages), mmap.mmap(fds[2], info.pages)


class Worker:
    """One rank.  A thread that waits in vain may be abandoned, so each call takes another slot."""

    def __init__(self, node, rank, size, random):
        self.node, self._rank, self._size, self._random = node, rank, size, random
        self._block = node.core.control_block.native
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._socket.connect("\0" + node.core.sessions.name[1:])
        self._numbers, self._slots = itertools.count(1), itertools.cycle(range(_SLOTS))
        self._number = -1
        self.regions, self._objects = {}, {}

    # -- requests ------------------------------------------------------------------------------------------

    def _ask(self, body):
        number = next(self._numbers)
        self._socket.send(control.encode(control.Call(number, body)))
        while True:
            if not (yield lambda: select.select([self._socket], [], [], 0)[0]):
                return None, []
            data, fds, _, _ = socket.recv_fds(self._socket, 1 << 17, 8)
            if not data:
                return None, []
            if (answer := control.decode_answer(data)).number == number:
                return answer.body, fds

    def _call(self, op, number, a=0, b=0, c=0):
        """Return whether the call has succeeded."""
        slot = next(self._slots)
        if lib.test_status(self._block, self._number, slot) < 0:
            return False
        lib.test_post(self._block, self._number, slot, op, number, a, b, c)
        yield lambda: lib.test_status(self._block, self._number, slot) >= 0
        return lib.test_status(self._block, self._number, slot) == 0

    def run_commands(self):
        """Give up the access that the manager has revoked.  Return whether there was any."""
        if self._number < 0 or not lib.test_finish_commands(self._block, self._number):
            return False
        for region in self.regions.values():
            region.applied[:] = bytes(len(region.applied))
        return True

    # -- programs ------------------------------------------------------------------------------------------

    def attach(self):
        self._number = (yield from self._ask(control.Attach(os.getpid(), self._rank)))[0].worker

    def open(self, names, home):
        for name in names:
            pages, page_size, consistency = REGIONS[name]
            staleness_ns = MIN_STALENESS_NS if consistency == "bounded" else 0
            options = RegionOptions(
                pages * page_size, name, page_size, consistency, home, max_staleness_ns=staleness_ns
            )
            opened, fds = yield from self._ask(control.CreateRegion(options))
            if isinstance(opened, control.Opened) and fds:
                with contextlib.suppress(ValueError):  # a damaged answer has named another size
                    self.regions[name] = Region(opened.region, fds)
                    self._note_width(opened.region.region)
        for request in (
            control.OpenSync("barrier", JOB_BARRIER, self._size), control.OpenSync("lock", "lock"),
            control.OpenSync("semaphore", "semaphore", 2, True), control.OpenSync("atomic", "atomic"),
            control.OpenSync("event", "event"), control.OpenSync("lock", "guard"),
        ):  # fmt: skip
            opened, _ = yield from self._ask(request)
            key = "barrier" if request.kind == "barrier" else request.name
            self._objects[key] = opened.object.object if isinstance(opened, control.SyncOpened) else 0
        yield from self._ask(control.OpenSync("condition", "condition", self._objects["guard"]))

    def _note_width(self, number):
        """Choose the size of the elements that diffs must keep whole."""
        if tables := self.node.manager.pages.access.tables.get(number):
            lib.dsm_ask_widths(tables.native, True)[0] = self._random.choice((0, 1, 2, 4, 8))

    def run(self, actions, rounds, length):
        """Run `length` random ones of the methods that `actions` names between two barriers."""
        for _ in range(rounds):
            for _ in range(length if self.regions else 0):
                region = self._random.choice(list(self.regions.values()))
                yield from getattr(self, self._random.choice(actions))(region)
            value = lib.dsm_value_of(lib.test_local_barriers(self._block), self._number)
            value.length = self._random.choice((0, 1, 9, 300))
            brings = WITH_VALUE if value.length else 0
            yield from self._call(
                Op.BARRIER_WAIT, self._objects["barrier"], self._rank + 1, Parties.RANKS, brings
            )
        yield from self._ask(ReportRaces())
        if self._rank == 0:
            for name in self.regions:
                yield from self._ask(control.DestroyRegion(name))

    def _run_of(self, region):
        page = self._random.choice((0, self._random.randrange(region.pages)))
        return page, self._random.randint(1, min(region.pages - page, _LONGEST_RUN))

    def _touch(self, region, page, level):
        op = OP_FAULT_WRITE if level == WRITE else OP_FAULT_READ
        if region.wanted[page] & level != level:
            yield from self._call(op, region.number, page)
        region.applied[page] = region.wanted[page] & WRITE
        return region.applied[page] & level == level

    def read(self, region):
        yield from self._touch(region, self._random.randrange(region.pages), READ)

    def scan(self, region):
        (first, count), level = self._run_of(region), self._random.choice((READ, WRITE))
        for page in range(first, first + min(count, 12)):
            yield from self._touch(region, page, level)

    def load(self, region):
        """Rank 0 fills a region, and the others scan it.  Its pages then move to them."""
        if self._rank == 0:
            lib.test_set_announced(self._block, self._number, 0, 0, region.pages)
            yield from self._call(OP_ANNOUNCE, region.number, 0, 1, 1)
        yield from self._call(Op.BARRIER_WAIT, self._objects["barrier"], self._rank + 1, Parties.RANKS)
        first = self._rank * region.pages // self._size
        for page in range(first, first + region.pages // self._size):
            yield from self._touch(region, page, READ if self._rank else WRITE)

    def publish(self, region):
        """Each rank is the only author of one page, which the next rank reads."""
        part = region.pages // self._size
        yield from self.write(region, self._rank * part * region.page_size)
        yield from self._call(Op.BARRIER_WAIT, self._objects["barrier"], self._rank + 1, Parties.RANKS)
        yield from self._touch(region, (self._rank - 1) % self._size * part, READ)

    def write(self, region, at=None):
        at = self._random.randrange(region.blocks) * BLOCK if at is None else at
        if (yield from self._touch(region, at // region.page_size, WRITE)):
            old = np.frombuffer(os.pread(region.frames_fd, BLOCK, at).ljust(BLOCK), "u1")
            os.pwrite(region.frames_fd, old + random_changes(self._random), at)

    def rewrite(self, region):
        """Change all of a page, which asks its other subscribers to leave."""
        page = self._random.randrange(region.pages)
        if (yield from self._touch(region, page, WRITE)):
            os.pwrite(region.frames_fd, self._random.randbytes(region.page_size), page * region.page_size)

    def announce(self, region):
        page, count = self._run_of(region)
        lib.test_set_announced(self._block, self._number, 0, page, page + count)
        yield from self._call(OP_ANNOUNCE, region.number, 0, 1, self._random.randrange(2))

    def move(self, region):
        op, write = self._random.choice((Op.PREFETCH, Op.PREFETCH, Op.REHOME)), self._random.randrange(2)
        yield from self._call(op, region.number, *self._run_of(region), write)

    def lock(self, region):
        if (yield from self._call(Op.LOCK_ACQUIRE, self._objects["lock"], self._rank + 1)):
            yield from self.write(region)
            yield from self._call(Op.LOCK_RELEASE | OP_NO_REPLY, self._objects["lock"], self._rank + 1)

    def notify(self, _):
        operands = self._objects["guard"], self._rank + 1
        if (yield from self._call(Op.LOCK_ACQUIRE, *operands)):
            yield from self._call(Op.CONDITION_NOTIFY, *operands)
            yield from self._call(Op.LOCK_RELEASE | OP_NO_REPLY, *operands)

    def event(self, _):
        """A wait ends when another worker sets the event, or is abandoned."""
        op = self._random.choice((Op.EVENT_SET, Op.EVENT_SET, Op.EVENT_CLEAR, Op.EVENT_IS_SET, Op.EVENT_WAIT))
        yield from self._call(op, self._objects["event"], self._rank + 1)

    def semaphore(self, _):
        operands = self._objects["semaphore"], self._rank + 1, self._random.randint(1, 2)
        if (yield from self._call(Op.SEMAPHORE_ACQUIRE, *operands)):
            yield from self._call(Op.SEMAPHORE_RELEASE, *operands)

    def atomic(self, _):
        operands = self._random.choices(range(2), k=3)
        yield from self._call(self._random.choice(_ATOMIC_OPS), self._objects["atomic"], *operands)

    def rows(self, region):
        operation = parse_operation(self._random.choice(ROW_OPERATIONS))
        pieces = random_pieces(self._random, operation, region.blocks, self._random.randint(1, 6))
        area = lib.dsm_row_area(self._block, self._number)
        area.operation = operation.name.encode()
        ffi.memmove(area.pieces, pieces.tobytes(), pieces.nbytes)
        page, items = int(pieces["offset"][0]) // region.page_size, int(pieces["count"].sum())
        op = OP_WRITE_ROWS if operation.writes else OP_LOAD_ROWS
        yield from self._call(op, region.number, page, len(pieces), items)
