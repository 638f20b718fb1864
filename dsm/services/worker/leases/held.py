"""Keeps track of the leases that this process has mapped, and of their remaining time.

A daemon thread keeps one request to the manager pending at all times.  The manager answers it as soon as a
lease ends for any reason.  The thread then closes the lease's region and queues its callbacks
(`dsm.system.callbacks`).
"""

import sys
import threading
import time
from collections import deque
from typing import Any

from dsm import _native
from dsm.errors import DSMError
from dsm.protocol.wire.memory import mapped_leases
from dsm.system.callbacks import Callback, Callbacks
from dsm.system.log import logger
from dsm.system.processes.signal_mask import block_signals
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.session import ManagerSession


class HeldLease:
    """A lease that this process has mapped.  All `Lease` objects for the same lease share this object."""

    def __init__(self, number: int, lease: str, address: int) -> None:
        #: The number of the lease's region, the lease's id for messages, and its address.
        self.number = number
        self.lease = lease
        self.address = address
        #: The lease lasts at least until this time (as returned by `time.monotonic_ns`).
        self.deadline_ns = 0
        self.requested_ns = -1
        #: The value of `poison_mark` when the deadline was requested.
        self._mark = -1
        self.ended = False
        #: The keys that this process has used.
        self.write_key: bytes | None = None
        self.read_key: bytes | None = None
        #: Callbacks, each with the `Lease` object to pass to it.
        self.callbacks: deque[tuple[Callback, Any]] = deque()

    @property
    def poison_mark(self) -> int:
        """A number that changes when a page of the lease is poisoned; negative while any page is poisoned."""
        return _native.region_poison_count(self.address)

    def update(self, remaining_ns: int, requested_ns: int, mark: int) -> None:
        """Record the remaining time from the coordinator's answer.

        `requested_ns` and `mark` are the time and the `poison_mark` when the request was sent.
        """
        if requested_ns >= self.requested_ns:
            self.requested_ns, self.deadline_ns, self._mark = requested_ns, requested_ns + remaining_ns, mark

    @property
    def known_alive(self) -> bool:
        """Whether the lease is definitely still alive.  If this is False, ask the coordinator.

        When a lease ends, an access to it may fail before this process learns that the lease has
        ended.
        """
        return self.remaining_ns > 0 and 0 <= self._mark == self.poison_mark

    @property
    def remaining_ns(self) -> int:
        """A lower bound on the remaining time in nanoseconds, based on the coordinator's last answer."""
        return self.deadline_ns - time.monotonic_ns()


class HeldLeases:
    """The leases that this process has mapped.

    Parameters
    ----------
    attachment, regions
        The node's attachment and region table.
    """

    def __init__(self, attachment: Attachment, regions: RegionTable) -> None:
        self.attachment = attachment
        self.regions = regions
        #: Leases that are not known to have ended, by the number of their region.
        self._held: dict[int, HeldLease] = {}
        #: Has an entry once a thread is listening.
        self._listener: dict[str, object] = {}
        self._callbacks = Callbacks("lease-callbacks")

    def listen(self) -> None:
        """Start the thread that waits for leases to end, unless it is already running."""
        if not self._listener and not sys.is_finalizing():
            arguments = (self.attachment.session, self._listener)
            threading.Thread(target=self._listen, args=arguments, name="dsm-leases", daemon=True).start()

    def find(self, number: int) -> HeldLease | None:
        """Return the lease in a region, or None if the region is not a lease."""
        return self._held.get(number)

    def add(self, number: int, lease: str, address: int) -> HeldLease:
        """Return the `HeldLease` for a region, creating it if the region has just been mapped."""
        return self._held.setdefault(number, HeldLease(number, lease, address))

    def end(self, number: int) -> None:
        """Close the region of a lease that has ended, then queue its callbacks."""
        held = self._held.pop(number, None)
        try:
            self.regions.drop(number)
        finally:
            if held is not None:  # set `ended` only after the region is closed, because callers rely on that
                held.ended = True
                self._call_back(held)

    def _call_back(self, held: HeldLease) -> None:
        """Queue the callbacks of a lease that has ended, each of them only once."""
        while True:
            try:
                callback = held.callbacks.popleft()
            except IndexError:
                return
            self._callbacks.call(*callback)

    def close_handle(self, held: HeldLease) -> None:
        """Close one `Lease` object that has no callbacks.  If it was the last, also close the region."""
        self.regions.remove_handle(held.number, lambda: self._held.pop(held.number, None))

    def on_end(self, held: HeldLease, callback: Callback, lease: Any) -> None:
        """Call ``callback(lease)`` when the lease ends, or immediately if it has already ended."""
        held.callbacks.append((callback, lease))
        if held.ended:  # check after appending, because the lease may have ended just before
            self._call_back(held)

    # -- the thread --------------------------------------------------------------------------------------

    def _listen(self, session: ManagerSession, listener: dict[str, object]) -> None:
        block_signals()
        if listener.setdefault("thread", me := object()) is not me:
            return  # another thread was started at the same time
        while True:
            try:
                answer, _ = session.call(mapped_leases.AwaitEnds(), mapped_leases.LeasesEnded)
            except DSMError:  # this process has closed its node, or the node is lost
                return
            for number in answer.regions:
                try:
                    self.end(number)
                except Exception:  # for example, there are no memory maps left
                    logger.exception("cannot close region %d, a lease that has ended", number)

    # -- the end of the attachment -----------------------------------------------------------------------

    def drop_callbacks(self) -> None:
        """Drop all callbacks at the end of the program.

        Python never finalizes objects that a daemon thread refers to.  A callback would let the listening
        thread keep the program's global variables alive, so the program's open files would not be flushed.
        """
        self._callbacks.close()
        for held in list(self._held.values()):
            held.callbacks.clear()

    def close(self) -> None:
        """Drop all callbacks, because this process is closing its node."""
        self._callbacks.close()
        self._held.clear()

    def renew(self) -> None:
        """Reset this object in a forked child, dropping the parent's thread and callbacks."""
        held, self._held = self._held, {}
        self._listener, self._callbacks = {}, Callbacks("lease-callbacks")
        for number, each in held.items():
            each.callbacks = deque()
            if self.regions.get(number) is None:
                each.ended = True
            else:
                self._held[number] = each
        if self._held:
            self.listen()
