"""Orders memory accesses between nodes that synchronize.

This module keeps the vector times of the objects whose home is this node, the times that other nodes are
known to have acquired, and the order of each worker's calls.  A call with release semantics waits until its
node's writes have reached their subscribers and backups, and later calls from the same worker wait behind it.

Only the race check needs vector times.  A call then carries the time of the calling node, and its reply
carries the time of the object.  Such a payload consists of a u16 count, and that many u32 or u64 values.
"""

import struct
from collections import deque
from collections.abc import Callable, Iterable

from dsm.base.limits import MAX_NODES
from dsm.errors import WireError
from dsm.manager.pages.release import ReleaseDriver
from dsm.protocol.coherence.fence import Fence
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.sync.home_calls import HomeCall
from dsm.protocol.vector_time import ObjectTimes, PeerTimes, Time, covers
from dsm.protocol.wire.calls import SyncKind

_COUNT = struct.Struct("<H")
#: Set in the count if the values are u64.  A busy node needs these after some weeks.
_WIDE = 1 << 15


def encode_time(time: Time) -> bytes:
    """Return the payload for a vector time."""
    try:
        return struct.pack(f"<H{len(time)}I", len(time), *time) if time else b""
    except struct.error:
        return struct.pack(f"<H{len(time)}Q", len(time) | _WIDE, *time)


def decode_time(payload: memoryview) -> Time:
    """Return the vector time in a payload; raise `WireError` if it is malformed."""
    if not len(payload):
        return ()
    is_wide, count = divmod(_COUNT.unpack_from(payload)[0] if len(payload) >= _COUNT.size else 0, _WIDE)
    if not 0 < count <= MAX_NODES or len(payload) != _COUNT.size + (4 << is_wide) * count:
        raise WireError(f"malformed vector time: {count} nodes in {len(payload)} bytes")
    return struct.unpack_from(f"<{count}{'IQ'[is_wide]}", payload, _COUNT.size)


class Ordering:
    """The order and the vector times of one node's synchronization messages.

    Parameters
    ----------
    fence
        Orders this node's memory releases and acquires.
    driver
        Performs the releases and acquires.
    updates
        The update protocol, whose regions need releases, but vector times only for the race check.
    """

    def __init__(self, fence: Fence, driver: ReleaseDriver, updates: Updates | None = None) -> None:
        self.updates = updates
        self._fence = fence
        self._driver = driver
        self.times = ObjectTimes()
        #: For each other node: the vector time that it has acquired.
        self._acquired = PeerTimes()
        #: Calls that are waiting behind a memory release, by worker.  Workers without a release in progress
        #: have no entry.
        self._waiting: dict[int, deque[Callable[[], None]]] = {}

    @property
    def time(self) -> Time:
        """The vector time of this node: the intervals that happened before its next access."""
        return self._fence.time

    @property
    def is_needed(self) -> bool:
        """Whether any region needs memory releases that only Python performs."""
        return bool(self._fence.checked or self._fence.backup_batch)

    @property
    def has_releases(self) -> bool:
        """Whether any region needs memory releases."""
        return self.is_needed or bool(self.updates and self.updates.regions)

    @property
    def is_unused(self) -> bool:
        """Whether calls need no memory release, carry no time and wait for no earlier call."""
        fence = self._fence
        return not (fence.checked or fence.backup_batch or fence.time or self._waiting)

    # -- order of a worker's calls -------------------------------------------------------------------------

    def release(
        self, worker: int, then: Callable[[], None], is_deferred: Callable[[], bool] = lambda: False
    ) -> None:
        """Call `then()` after a memory release and after earlier calls from the worker.

        If `is_deferred()` returns true when the call's turn comes, `then()` is called without a memory
        release.
        """
        if not self.has_releases and worker not in self._waiting:
            then()
            return

        def start() -> None:
            if is_deferred():
                self._continue(worker, then)
            else:
                self._driver.release(lambda _: self._continue(worker, then))

        if worker in self._waiting:
            self._waiting[worker].append(start)
        else:
            self._waiting[worker] = deque()
            start()

    def release_now(self, then: Callable[[], None]) -> None:
        """Call `then()` after a memory release, independently of the workers' calls."""
        self._fence.count_synchronization()  # the workers use a cached lock without calls
        if self.has_releases:
            self._driver.release(lambda _: then())
        else:
            then()

    def after_calls(self, workers: Iterable[int], then: Callable[[], None]) -> None:
        """Call `then()` after earlier calls from all these workers."""
        busy = [worker for worker in workers if worker in self._waiting]
        if busy:
            self.in_order(busy[0], lambda: self.after_calls(busy[1:], then))
        else:
            then()

    def in_order(self, worker: int, then: Callable[[], None]) -> None:
        """Call `then()` after earlier calls from the worker, or immediately if none is waiting."""
        waiting = self._waiting.get(worker)
        if waiting is None:
            then()
        else:
            waiting.append(lambda: self._continue(worker, then))

    def _continue(self, worker: int, then: Callable[[], None]) -> None:
        waiting = self._waiting[worker]
        if not waiting:
            del self._waiting[worker]
        then()
        if waiting:
            waiting.popleft()()

    def acquire(self, target: Time, then: Callable[[], None], has_released: bool = True) -> None:
        """Call `then()` once this node's vector time covers `target`."""
        if covers(self._fence.time, target) and self._fence.is_idle:
            then()
        elif has_released or not self._fence.checked:
            self._driver.acquire(target, then)
        else:
            self._driver.acquire_unreleased(target, then)

    # -- payloads ------------------------------------------------------------------------------------------

    def reply_payload(self, node: int, time: Time) -> bytes:
        """Return the payload of a reply; empty if `node` has already acquired the object's vector time."""
        return b"" if covers(self._acquired.of(node), time) else encode_time(time)

    def read_call(self, call: HomeCall, payload: memoryview) -> Time:
        """Return the vector time of a call, and record that its node has acquired it.

        Raises
        ------
        WireError
            The payload is malformed.
        """
        time = decode_time(payload)
        if call.kind != SyncKind.FORGET:  # FORGET carries the time of a dropped object
            self._acquired.join(call.node, time)
        return time

    def remove_node(self, node: int) -> None:
        """Forget a node that died."""
        self._acquired.forget(node)
