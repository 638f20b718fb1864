"""Two nodes that take pages from each other, with one simple manager that checks each transfer.

A page has one node that writes it, or several that read it.  After a revocation is acknowledged, the frame
must not change.  So it is copied then, and compared with the copy when the node gets the page again.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import select
import threading
import time
from collections.abc import Callable

import numpy as np
from fake import Node

from dsm import _native

#: Each thread does at least one batch of this many rounds.
BATCH_ROUNDS = 200
#: Threads start no further batch after this time, so a loaded machine does fewer rounds.
PLAY_S = 10
#: The manager reports a hang after this time, just before the script's timeout of 30 s.
HANG_S = 25


class Bouncer:
    def __init__(self, nodes: list[Node]) -> None:
        self.nodes = nodes
        self.epolls = [select.epoll() for _ in nodes]
        self.control_blocks, self.tables, self.frames, self.done = [], [], [], []
        for node in nodes:
            control_block = _native.ControlBlock(node.node_fd, node.doorbell_fd)
            for number in range(node.workers):
                control_block.add(number, node.control_blocks[number], node.nudges[number])
            region = node.regions[1]
            tables = _native.Tables(control_block, 1, region.pages, region.wanted_fd)
            for number in range(node.workers):
                tables.add(number, region.applied_fds[number])
            self.control_blocks.append(control_block)
            self.tables.append(tables)
            self.frames.append(mmap.mmap(region.frames_fd, region.size))
            self.done.append([0] * node.workers)
        region = nodes[0].regions[1]
        self.size = 1 << region.shift
        #: The level of each page on each node.
        self.levels = [[0] * region.pages for _ in nodes]
        #: Which node has the newest bytes of each page, and a page's bytes as they were when a node lost it.
        self.newest = [0] * region.pages
        self.lost: list[dict[int, bytes]] = [{} for _ in nodes]
        self.waiting: list[tuple[int, list[int]]] = []
        self.moves = 0

    def poll(self) -> bool:
        found = False
        for number, control_block in enumerate(self.control_blocks):
            events, _ = control_block.wait(self.epolls[number].fileno(), 0, 0)
            for at in range(0, len(events), 8):
                event = events[at : at + 8]
                found = True
                if event[2] == _native.OP_DONE:
                    self.done[number][event[0]] = event[4]
                else:
                    self.waiting.append((number, event))
        return found

    def wait_until_revoked(self, number: int, revoked: list[tuple[int, int]]) -> None:
        deadline = time.monotonic() + 10
        while any(self.done[number][worker] < sequence for worker, sequence in revoked):
            if not self.poll():
                os.sched_yield()
            assert time.monotonic() < deadline, "a worker does not acknowledge a revocation"

    def page(self, number: int, page: int) -> bytes:
        return self.frames[number][page * self.size : (page + 1) * self.size]

    def take(self, number: int, page: int, level: int) -> None:
        """Lower a node's page to `level`.  No worker of the node writes to it afterwards."""
        if self.levels[number][page] <= level:
            return
        self.wait_until_revoked(number, self.tables[number].lower(page, 1, level))
        self.levels[number][page] = level
        self.lost[number][page] = self.page(number, page)

    def grant(self, number: int, page: int, level: int) -> None:
        if page in self.lost[number]:
            assert self.lost[number].pop(page) == self.page(number, page), "written after the acknowledgement"
        newest = self.newest[page]
        if newest != number:
            self.take(newest, page, _native.READ if level == _native.READ else 0)
            if self.levels[number][page] == 0:
                self.frames[number][page * self.size : (page + 1) * self.size] = self.page(newest, page)
            self.moves += 1
        if level == _native.WRITE:
            for other in range(len(self.nodes)):
                if other != number:
                    self.take(other, page, 0)
            self.newest[page] = number
        self.levels[number][page] = max(self.levels[number][page], level)
        self.tables[number].raise_(page, 1, level)

    def serve(self, number: int, event: list[int]) -> None:
        worker, slot, op, _, page = event[:5]
        level = _native.WRITE if op == _native.OP_FAULT_WRITE else _native.READ
        if self.levels[number][page] < level:
            self.grant(number, page, level)
        self.control_blocks[number].complete(worker, slot, 0)
        deadline = (
            time.monotonic() + 0.002
        )  # let the instruction use its page, as the hold time of a real manager does
        while (
            _native.lib.dsm_unapplied(self.control_blocks[number].native, worker, slot)
            and time.monotonic() < deadline
        ):
            os.sched_yield()

    def run(self, finished: Callable[[], bool]) -> None:
        deadline = time.monotonic() + HANG_S
        while not finished():
            assert time.monotonic() < deadline, f"the workers do not finish after {self.moves} moves"
            if not self.poll() and not self.waiting:
                os.sched_yield()
            while self.waiting:
                self.serve(*self.waiting.pop(0))
        for page in range(len(self.newest)):
            self.grant(0, page, _native.WRITE)  # collect all pages on node 0


def work(
    helper: ctypes.CDLL, node: Node, worker: int, words: range, left: np.ndarray, gate: tuple[int, int]
) -> int:
    """Write with one thread for each word, count down its rounds in `left`, and return the lost writes."""
    node.worker(None, worker)
    os.close(gate[1])
    os.read(gate[0], 1)  # start all workers together
    region = node.regions[1]
    lost: list[int] = []
    end = time.monotonic() + PLAY_S

    def bounce(word: int) -> None:
        size, count = 1 << region.shift, 0
        while left[word] > 0:
            seed = word * 7919 + int(left[word])
            count += helper.bounce(region.address, region.pages, size, word, BATCH_ROUNDS, seed, 1)
            left[word] -= BATCH_ROUNDS
            if time.monotonic() > end:
                break
        lost.append(count)

    threads = [threading.Thread(target=bounce, args=(word,)) for word in words]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(lost) + len(threads) - len(lost)


def play(helper: ctypes.CDLL, pages: int, shift: int, workers: int, threads: int, rounds: int) -> Bouncer:
    nodes = [Node(workers) for _ in range(2)]
    for node in nodes:
        node.region(pages=pages, shift=shift)
    pipes, children = [], []
    gate = os.pipe()
    left = np.frombuffer(mmap.mmap(-1, 8 * (8 + 2 * workers * threads)), "i8")  # shared with the children
    left[:] = rounds
    for n, node in enumerate(nodes):
        for w in range(workers):
            first = 8 + (n * workers + w) * threads
            done, leave = os.pipe(), os.pipe()
            child = os.fork()
            if child == 0:
                os.close(leave[1])
                for _, other in pipes:
                    os.close(other)
                lost = work(helper, node, w, range(first, first + threads), left, gate)
                os.write(done[1], b"x")
                os.read(leave[0], 1)  # its service thread is needed until the end
                os._exit(1 if lost else 0)
            os.close(leave[0])
            os.set_blocking(done[0], False)
            pipes.append((done[0], leave[1]))
            children.append(child)
    os.close(gate[1])
    working = {done for done, _ in pipes}

    def finished() -> bool:
        for done in list(working):
            with contextlib.suppress(BlockingIOError):
                os.read(done, 1)
                working.discard(done)
        return not working

    bouncer = Bouncer(nodes)
    bouncer.run(finished)
    for _, leave in pipes:
        os.close(leave)
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * len(children), "writes were lost"
    words = np.frombuffer(bouncer.frames[0], "u8").reshape(pages, -1)
    written = rounds - left[8:]
    assert words[:, 8 : len(left)].sum(axis=0).tolist() == written.tolist()
    assert words[:, 0].sum() == written.sum(), "atomic additions were lost"
    assert bouncer.moves > 50
    return bouncer
