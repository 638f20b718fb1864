"""Nodes that access random words remotely, while their threads move the same pages.

The callers are imaginary threads.  Each load and store at an owner is checked like a worker's access.  A call
must report exactly the rows that were served, and no store may take effect twice, or after its thread has
moved on (ordering rules 84 and 85).  The nodes' clocks differ, and run fast so that stores often expire.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

import numpy as np

from dsm.errors import Status
from dsm.protocol.coherence.messages import RemoteAnswer, RemoteRequest
from dsm.protocol.coherence.remote_access import RemoteAccess, RowCall
from simulator.cluster import Parts
from simulator.fast_path import CalmShape, FastCluster, FastNode
from simulator.node import NodeRegion, SimulatedNode
from simulator.thread import Thread
from simulator.truth import READ, WRITE
from simulator.worker import LEVEL
from simulator.world import Violation

_WORD = 8


@dataclass
class Witness:
    """What the owners have done for one call."""

    #: A copy that keeps the thread's memory.
    call: RowCall
    #: Offset -> the row that was loaded or stored.
    done: dict[int, bytes] = field(default_factory=dict)
    #: When other threads may assume that the call is over, by its node's clock.
    over_at: float = float("inf")


class CheckedFrames:
    """The rows of a region's frames.  A page's two words are its first and its last."""

    def __init__(self, node: RemoteAccessNode, home: NodeRegion, size: int) -> None:
        self._node, self._home, self._size = node, home, size

    def accessible(self, offsets: Any) -> Any:
        """Pretend that a few frames have no memory."""
        return np.array([self._node.random.random() < 0.98 for _ in offsets], np.bool_)

    def _words(self, offset: int, level: int) -> Iterator[tuple[int, int]]:
        node, home = self._node, self._home
        for at in range(offset, offset + self._size, _WORD):
            page, rest = divmod(at, node.options[home.number].page_size)
            if home.wanted[page] & LEVEL < level or any(each.pins.get(page) for each in home.workers):
                raise Violation(f"node {node.number} serves p{page}, which is pinned or not accessible")
            yield page, int(rest > 0)

    def load(self, offsets: Any) -> Any:
        """Check and return rows."""
        home, rows = self._home, np.empty(len(offsets), f"V{self._size}")
        for index, offset in enumerate(offsets.tolist()):
            values = []
            for page, word in self._words(offset, READ):
                values.append(home.frames[page][word])
                home.truth.read(self._node.number, page, word, values[-1])
            rows[index] = row = np.array(values, np.int64).tobytes()
            self._node.record(offset, row)
        return rows

    def store(self, offsets: Any, rows: Any) -> None:
        """Check and store rows."""
        home = self._home
        for offset, row in zip(offsets.tolist(), rows.tolist(), strict=True):
            self._node.record(offset, row)
            for (page, word), value in zip(
                self._words(offset, WRITE), memoryview(row).cast("q"), strict=True
            ):
                home.changed(page)
                home.frames[page][word] = value
                home.truth.stored(self._node.number, page, word, value)


class RemoteAccessNode(FastNode):
    """A node that often starts a remote access when one of its threads faults."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.remote = RemoteAccess(self.engine, self._frames, lambda: 0, self._send_remote, self._ended)
        self._speed = Random(f"clocks {self.world.seed}").choice((1, 1000, 5000))
        self._boot = self.random.randrange(10**12)
        #: By waiter, and by the number of a request.
        self._witnesses: list[Witness] = []
        self.requests: dict[int, Witness] = {}
        self.receivers[RemoteRequest] = self._serve
        self.receivers[RemoteAnswer] = lambda sender, answer: self.remote.answered(sender, answer, self.clock)

    @property
    def clock(self) -> int:
        """This node's own time."""
        return self._boot + self.world.now * self._speed

    def allocate(self, thread: Thread) -> int:
        """Return a new waiter for a thread, and sometimes start an access to the same region."""
        if self.random.random() < 0.4:
            self.post((self._begin, thread.program[thread.position].region))
        return super().allocate(thread)

    def _begin(self, region: int) -> None:
        random, pages, page_size = self.random, self.regions[region].pages, self.options[region].page_size
        words = random.randint(1, min(pages, 2))  # two words lie on different pages
        chosen = random.sample(range(words - 1, pages), min(pages - words + 1, random.choice((1, 4, 30))))
        offsets = np.array(chosen) * page_size - (words - 1) * _WORD
        rows = np.array([self.world.fresh_value() for _ in chosen * words]).view(f"V{words * _WORD}")
        served, waiter = np.zeros(len(chosen), np.bool_), len(self._witnesses)
        call = RowCall(waiter, region, random.random() < 0.6, offsets, rows, served)
        self._witnesses.append(Witness(replace(call)))
        self.engine.nodes = tuple(node.number for node in self.network.nodes)
        if random.random() < 0.9 and region in self.remote._histories:  # or few rows would be remote
            self.remote._histories[region].uses[:] = 0
        self.remote.begin(call, self.clock)
        if random.random() < 0.2:
            self.post((self._abandon, waiter))

    def _abandon(self, waiter: int) -> None:
        witness = self._witnesses[waiter]
        witness.over_at = min(witness.over_at, self.remote.abandon(waiter.__eq__))

    def _send_remote(self, node: int, message: RemoteRequest | RemoteAnswer) -> None:
        if isinstance(message, RemoteRequest):
            asked = self.remote.asked[message.number]
            self.requests[message.number] = self._witnesses[asked.call.waiter]
            self.losses.tally[f"remote: hop {asked.hops}"] += 1
        self.tell(node, message)

    def _frames(self, region: int, size: int) -> CheckedFrames | None:
        return CheckedFrames(self, self.regions[region], size) if self.random.random() < 0.95 else None

    def _serve(self, sender: int, request: RemoteRequest) -> None:
        self._serving = self.network.node(sender), request.number
        self.remote.serve(sender, request, self.clock)

    def record(self, offset: int, row: bytes) -> None:
        """Check and record a row of the request that this node is serving."""
        requester, number = self._serving
        witness = requester.requests[number]
        if (
            witness.call.is_store
            and requester.clock >= witness.over_at
            and self.number not in requester.closed
        ):
            raise Violation(f"node {self.number} stores after the end of {witness.call}")
        if offset in witness.done:
            raise Violation(f"node {self.number} serves offset {offset} of {witness.call} again")
        witness.done[offset] = row
        self.losses.tally["remote: stored" if witness.call.is_store else "remote: loaded"] += 1

    def _ended(self, waiter: int, status: int, node: int) -> None:
        witness = self._witnesses[waiter]
        call, witness.over_at = witness.call, self.clock
        self.losses.tally[f"remote: {Status(status).name}"] += 1
        reported = dict(zip(call.offsets[call.served].tolist(), call.rows[call.served].tolist(), strict=True))
        must_be_all = call.is_store and status == Status.OK
        if not reported.items() <= witness.done.items() or (must_be_all and reported != witness.done):
            raise Violation(f"node {self.number}: {call} has ended, but the owners served {witness.done}")

    def age(self, _: Any) -> None:
        """Time out the waits that have lasted too long."""
        super().age(None)
        self.remote.age(self.clock)

    def lost(self, number: int) -> None:
        """Learn that a node is dead."""
        super().lost(number)
        self.remote.node_lost(number)

    def _drop(self, number: int) -> None:
        self.remote.drop_region(number)
        super()._drop(number)


class RemoteAccessCluster(FastCluster):
    """A cluster of `RemoteAccessNode`."""

    def unfinished(self, node: SimulatedNode) -> Iterator[tuple[int, str]]:
        """Yield everything that is still in progress on a node."""
        yield from super().unfinished(node)
        if node.remote.calls or node.remote.asked:
            yield 0, f"remote access: {node.remote.calls}, {node.remote.asked}"


REMOTE_PARTS = Parts(node=RemoteAccessNode, shape=CalmShape)
