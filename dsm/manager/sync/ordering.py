"""Orders memory accesses between nodes that synchronize.

This module keeps the vector times of the objects whose home is this node, the times that other nodes are
known to have acquired, and the order of each worker's calls.  A call with release semantics waits until its
node's writes have reached their subscribers, homes and backups, and later calls from the same worker wait
behind it.  A call carries the vector time of the calling node, and its reply carries the time of the object.
Both include any write notices that the receiver may lack.  As long as no region in the cluster uses the
home-based protocol or is checked for races, messages carry no times.

A payload consists of a u16 count, that many u32 or u64 values (the time), and intervals (see
`dsm.protocol.coherence.release.intervals`).
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable

from dsm.base.limits import MAX_NODES, MAX_NOTICE_BYTES
from dsm.errors import WireError
from dsm.manager.pages.release import ReleaseDriver
from dsm.protocol.coherence.release import intervals
from dsm.protocol.coherence.release.fence import Fence
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.vector_time import ObjectTimes, PeerTimes, Time, covers, join

_COUNT = struct.Struct("<H")
#: Set in the count if the values are u64.  A busy node needs these after some weeks.
_WIDE = 1 << 15
#: Room for the numbers that precede the payload in a cluster with replicas.
_PREFIX_BYTES = 32


class Ordering:
    """The vector times and write notices of one node's synchronization messages.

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
        #: For each other node: the vector time that it has acquired, and the vector time up to which it has
        #: exchanged write notices with this node.
        self._acquired = PeerTimes()
        self._noticed = PeerTimes()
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
        return bool(self._fence.needs_times or self._fence.backup_batch)

    @property
    def has_releases(self) -> bool:
        """Whether any region needs memory releases."""
        return self.is_needed or bool(self.updates and self.updates.regions)

    @property
    def is_unused(self) -> bool:
        """Whether calls need no memory release, carry no time and wait for no earlier call."""
        fence = self._fence
        return not (fence.needs_times or fence.backup_batch or fence.time or self._waiting)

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
        """Call `then()` once no worker of this node can read a value that is stale as of time `target`."""
        if covers(self._fence.time, target) and self._fence.is_idle:
            then()
        elif has_released or not self._fence.needs_times:
            self._driver.acquire(target, then)
        else:
            self._driver.acquire_unreleased(target, then)

    # -- payloads ------------------------------------------------------------------------------------------

    def call_payload(self, node: int) -> bytes:
        """Return the payload of a call to another node: the time of this node, with write notices."""
        return self.payload(node, self._fence.time)

    def reply_payload(self, node: int, time: Time) -> bytes:
        """Return the payload of a reply; empty if `node` has already acquired the object's vector time."""
        return b"" if covers(self._acquired.of(node), time) else self.payload(node, time)

    def read_call(self, node: int, payload: memoryview) -> Time:
        """Decode, record and return the vector time of the calling node.

        Raises
        ------
        WireError
            The payload is malformed.
        """
        time = self.read_reply(node, payload)
        self._acquired.join(node, time)
        return time

    def read_reply(self, node: int, payload: memoryview) -> Time:
        """Return the object's time from a home's reply; raise `WireError` if it is malformed."""
        if not len(payload):
            return ()
        count = _COUNT.unpack_from(payload)[0] if len(payload) >= _COUNT.size else 0
        is_wide, count = divmod(count, _WIDE)
        end = _COUNT.size + (4 << is_wide) * count
        if not 0 < count <= MAX_NODES or len(payload) < end:
            raise WireError(f"malformed vector time: {count} nodes in {len(payload)} bytes")
        time: Time = struct.unpack_from(f"<{count}{'IQ'[is_wide]}", payload, _COUNT.size)
        notices = intervals.decode(payload[end:])
        self._fence.log.learn(notices)
        if notices:
            self._noticed.join(node, time)
        return time

    def payload(self, node: int, time: Time, prefix_bytes: int = _PREFIX_BYTES) -> bytes:
        """Return a vector time with the notices that `node` may lack, leaving room for a prefix."""
        if not time:
            return b""
        known = join(self._acquired.of(node), self._noticed.of(node))
        notices = intervals.encode(self._fence.log.since(known, time))
        try:
            head = struct.pack(f"<H{len(time)}I", len(time), *time)
        except struct.error:
            head = struct.pack(f"<H{len(time)}Q", len(time) | _WIDE, *time)
        if prefix_bytes + len(head) + len(notices) > MAX_NOTICE_BYTES:
            return head  # a receiver without the notices invalidates all its copies
        self._noticed.join(node, time)
        return head + notices

    def remove_node(self, node: int) -> None:
        """Forget a node that died."""
        self._acquired.forget(node)
        self._noticed.forget(node)
