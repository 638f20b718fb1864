"""The manager's side of tree barriers in C: ``local_barrier.c`` and ``tree_barrier.c``."""

import time
from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple

from dsm._native import SLOTS, check, ffi, lib
from dsm.base.limits import MAX_NODES, MAX_WORKERS_PER_NODE
from dsm.base.types import SyncObject
from dsm.errors import WireError
from dsm.manager.sync.ordering import decode_time
from dsm.manager.sync.round_buffers import BufferPlace, RoundBuffers, values_in
from dsm.protocol.coherence.page_table.copysets import node_set
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.sync.barrier_tree import Branch
from dsm.protocol.vector_time import Time
from dsm.protocol.wire.header import HEADER_BYTES, Fields, pack, unpack

#: What a thread posts when it has filled a local barrier (shared.h).
OP_GATHERED = 4
LOCAL_BARRIERS: int = lib.DSM_LOCAL_BARRIERS
#: Bytes for each party in ARRIVE and PROCEED.
_PARTY_BYTES = 8
_DELIVERY_BYTES = ffi.sizeof("struct dsm_delivery")

_new_untouched = ffi.new_allocator(should_clear_after_alloc=False)


class SeatedThread(NamedTuple):
    """A thread that is waiting in a local barrier."""

    worker: int
    slot: int
    token: int
    since: int
    value: bytes


class LocalBarriers:
    """The local barriers on the node control block in the file `node_fd`."""

    def __init__(self, node_fd: int, updates: Updates | None = None) -> None:
        path = lib.dsm_barriers_new(node_fd)
        if not path:
            check(-ffi.errno, "map the node control block")
        #: The state of the fast path.
        self.path = ffi.gc(path, lib.dsm_barriers_free)
        self.shared = lib.dsm_barriers_local_barriers(path)
        self.round_buffers = RoundBuffers(self.shared)
        self.updates = updates
        if updates:
            lib.dsm_barriers_set_updates(path, updates.native)

    def value_of(self, worker: int) -> bytes:
        """Return the value that a worker is bringing to a barrier (values.h)."""
        value = lib.dsm_value_of(self.shared, worker)
        return bytes(ffi.buffer(value.bytes)[: value.length])


class LocalBarrier:
    """An open local barrier, with this node's part of the tree.  Call `close` before dropping it."""

    def __init__(
        self, local_barriers: LocalBarriers, node: int, info: SyncObject, loan: int, branch: Branch
    ) -> None:
        self.info, self.loan, self.branch = info, loan, branch
        #: The joined vector times of the nodes that are known to have arrived.
        self.time: Time = ()
        self._local_barriers = local_barriers
        tree = self._tree = ffi.new("struct dsm_tree *")
        shared = tree.local_barriers = local_barriers.shared
        tree.object, tree.parties, tree.loan = info.object, info.value, loan
        tree.node, tree.parent, tree.has_times = node, branch.parent, branch.is_fenced
        tree.first = list(accumulate((branch.quota, *branch.children.values())))
        tree.children, tree.child = len(branch.children), list(branch.children)
        tree.seated = self._seated = ffi.new("struct dsm_seated[]", branch.quota)
        tree.times = self._times = ffi.new("uint64_t[]", branch.total)
        tree.indices = self._indices = ffi.new("uint64_t[]", branch.total)
        place = self._use_round_buffer(local_barriers.round_buffers)
        if branch.routes and local_barriers.updates:
            self._count_rounds(local_barriers.updates)
        room = branch.total * _PARTY_BYTES + tree.values_room + tree.delivery_room * _DELIVERY_BYTES
        self._payload = _new_untouched("uint8_t[]", room)
        tree.values = self._payload + branch.total * _PARTY_BYTES
        tree.stage = lib.DSM_GATHERING if branch.quota else lib.DSM_RELEASED
        kinds = bytes(branch.workers.get(worker, -1) + 1 for worker in range(MAX_WORKERS_PER_NODE))
        lib.dsm_local_barrier_open(shared, info.object, branch.quota, kinds, branch.is_local, *place)
        self._serve(not branch.is_fenced)

    def _use_round_buffer(self, buffers: RoundBuffers) -> BufferPlace:
        """A home without parties has no shared buffer, but must keep the last values for a recall."""
        tree, place = self._tree, buffers.places.get(self.info.object)
        tree.values_room = self.info.round_bytes
        if place:
            tree.round_buffer = buffers.native(self.info.object)
        else:
            self._private_buffer = _new_untouched("struct dsm_round_buffer *", [0, tree.values_room])
            tree.round_buffer = self._private_buffer
        return place or BufferPlace(0, 0)

    def _count_rounds(self, updates: Updates) -> None:
        tree, parties = self._tree, [node for node, route in enumerate(self.branch.routes) if route]
        tree.updates, tree.latest_round = updates.native, updates.latest_round
        tree.routes = self._routes = ffi.new("uint8_t[]", self.branch.routes.ljust(MAX_NODES, b"\0"))
        tree.party_nodes = self._party_nodes = node_set(parties)
        tree.delivery_room = len(parties) * lib.DSM_MOST_COUNTED
        tree.deliveries = self._deliveries = _new_untouched("struct dsm_delivery[]", tree.delivery_room)

    def _serve(self, is_in_c: bool) -> None:
        """Let the fast path run the rounds, or leave them to Python."""
        lib.dsm_barriers_serve(
            self._local_barriers.path, self.info.object, self._tree if is_in_c else ffi.NULL
        )

    @property
    def rounds(self) -> int:
        """The number of rounds that the tree is known to have completed."""
        return int(self._tree.round)

    @property
    def released_round(self) -> int | None:
        """The round of the seated threads; None until all have arrived and their writes are released."""
        stage = self._tree.stage
        return None if stage < lib.DSM_RELEASED else self.rounds - int(stage == lib.DSM_ACQUIRING)

    @property
    def waits_for_memory(self) -> bool:
        """Whether the seated threads are waiting for a memory release or acquire."""
        return self._tree.stage in (lib.DSM_RELEASING, lib.DSM_ACQUIRING)

    def gather(self) -> bool:
        """Return True if this node's threads have all arrived, once in each round."""
        return bool(lib.dsm_tree_gather(self._tree))

    def begin_release(self, updates: Updates) -> int:
        """Begin the round's release of the update protocol, and return its ticket."""
        return int(lib.dsm_tree_release(self._tree, updates.native))

    def set_released(self) -> None:
        """Record that the memory release after `gather` is complete."""
        lib.dsm_tree_released(self._tree)

    def receive(self, sender: int, fields: Fields, payload: bytes) -> Time | None:
        """Record an ARRIVE or a PROCEED.  Return its vector time, or None if the message is invalid."""
        header = pack(*fields._replace(length=len(payload))[2:])
        end = lib.dsm_tree_receive(self._tree, sender, header, payload, time.monotonic_ns())
        try:
            return None if end < 0 else decode_time(memoryview(payload)[end:])
        except WireError:
            return None

    def advance(self) -> bool:
        """Continue after `set_released` or `receive`; return True if that completes the round."""
        return bool(lib.dsm_tree_advance(self._tree, time.monotonic_ns()))

    def messages(self) -> Iterator[tuple[int, Fields, bytes]]:
        """Yield the receivers, headers and payloads of the messages that are due after `advance`."""
        header, node = ffi.new("uint8_t[]", HEADER_BYTES), ffi.new("uint32_t *")
        while payload := lib.dsm_tree_next_message(self._tree, header, node):
            fields = unpack(ffi.buffer(header))
            yield node[0], fields, bytes(ffi.buffer(payload, fields.length))

    def completed_values(self) -> bytes:
        """Return the values of the last completed round."""
        tree = self._tree
        return values_in(tree.round_buffer, tree.values_room) if tree.completed_bytes else b""

    def indices(self) -> list[int]:
        """Return the arrival indices of the subtree's parties in the last completed round."""
        return list(self._indices)

    def restart(self) -> list[tuple[int, int, int]]:
        """Start the next round; return the worker, slot and result of each thread to wake."""
        lib.dsm_tree_restart(self._tree)
        seats = enumerate(self._seated)
        return [(*divmod(seat.waiter, SLOTS), lib.dsm_tree_result(self._tree, at)) for at, seat in seats]

    def seated(self) -> list[SeatedThread]:
        """Return the waiting threads in order of arrival."""
        shared, number = self._local_barriers.shared, self.info.object
        return self._threads(lib.dsm_local_barrier_list(shared, number, self._seated, self.branch.quota))

    def close(self) -> list[SeatedThread]:
        """Admit no more threads; return the seated ones, which now wait for answers in their slots."""
        shared, number = self._local_barriers.shared, self.info.object
        self._serve(False)
        return self._threads(lib.dsm_local_barrier_close(shared, number, self._seated, self.branch.quota))

    def _threads(self, count: int) -> list[SeatedThread]:
        threads = []
        for seat in self._seated[0:count]:
            worker, slot = divmod(seat.waiter, SLOTS)
            value = self._local_barriers.value_of(worker) if seat.has_value else b""
            threads.append(SeatedThread(worker, slot, seat.token, seat.since, value))
        return threads
