"""Readers-writer locks, which many threads can hold for reading, or one for writing.

*Order.*  Phases alternate (phase-fair: Brandenburg and Anderson, "Spin-based reader-writer synchronization
for multiprocessor real-time systems", 2010).  After a writer, *all* readers that are waiting at that moment
enter together.  After such a batch, one writer enters.  A reader that arrives while a writer is waiting must
also wait.  So a reader waits for at most one writer, however many are queued.  A writer waits for the writers
ahead of it, and for one batch of readers before each of them.

*Death.*  A reader that dies has changed nothing, so its read lock is simply released.  The thread with
exclusive access holds an ordinary lock, which reports its death (`dsm.protocol.sync.lock`).  The thread that
gets OWNER_DIED has exclusive access even if it asked to read, so that it can repair the data before any other
thread sees it.
"""

from typing import ClassVar

from msgspec.structs import replace

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.protocol.sync.lock import LockState
from dsm.protocol.sync.queue import NO_NODE, Departure, Owner, Party, Waiter, WaitQueue
from dsm.protocol.sync.records import Caller, CallerQueue, new_record
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import Op


class RWLockState(SyncState):
    """One readers-writer lock."""

    SAVED: ClassVar = {
        "_saved_exclusive": bytes,
        "_readers": dict[tuple[int, Owner], int],
        "_is_write_phase": bool,
        "_last_node": int,
    }
    WAITER = Waiter | Caller

    def __init__(self, info: SyncObject) -> None:
        #: No thread is waiting while the lock is free.
        self._waiting_readers: WaitQueue[Waiter] = WaitQueue()
        self._waiting_writers = CallerQueue(new_record(), is_fair=True)
        super().__init__(
            info,
            {Op.RW_READ: self._read, Op.RW_WRITE: self._write, Op.RW_RELEASE: self._release},
            self._waiting_readers,
            self._waiting_writers,
        )
        #: Held by the thread with exclusive access.  No thread waits in its queue.
        self._exclusive = LockState(replace(info, kind="lock"))
        #: Threads that hold the lock for reading, by node and owner, with the time at which each acquired it.
        #: Empty while there is a writer.
        self._readers: dict[tuple[int, Owner], int] = {}
        #: True if the current phase (or the last one, if the lock is free) belongs to a writer.
        self._is_write_phase = False
        #: Node of the last writer.  Other writers on that node go first.  Reset to NO_NODE when the lock
        #: becomes free.
        self._last_node = NO_NODE

    def _read(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        return self._acquire(caller, self._waiting_readers)

    def _write(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        return self._acquire(caller, self._waiting_writers)

    def _acquire(self, caller: Waiter, queue: WaitQueue[Waiter] | CallerQueue) -> list[Reply]:
        """Reply OK, OWNER_DIED (with exclusive access), or USAGE if the thread is already a holder."""
        if self._exclusive.is_owner(caller) or (caller.node, caller.owner) in self._readers:
            return [self.reply(caller, Status.USAGE)]
        queue.add(caller)
        return self._serve(caller.since)

    def _release(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Release the lock.  If the caller is a writer and `b` is 1, the data is still inconsistent."""
        if self._readers.pop((caller.node, caller.owner), None) is None:
            replies = self._exclusive.release(caller, a, b)
        else:
            replies = [self.reply(caller)]
        return [*self._serve(caller.since), *replies]

    def _after_cancel(self, waiter: Waiter, now: int) -> list[Reply]:
        return self._serve(now)

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove workers, release the lock on their behalf, and record the death of a writer."""
        super().depart(departure)
        for node, owner in [key for key in self._readers if departure.includes(key[0], key[1][0])]:
            del self._readers[node, owner]
        self._exclusive.depart(departure)
        return self._serve(departure.now)

    @property
    def is_idle(self) -> bool:
        """Whether the lock is free, and has no death to report."""
        return self._exclusive.is_idle and not self._readers

    def describe(self) -> Description:
        """Describe the lock with its writer or readers."""
        exclusive = self._exclusive.describe()
        return self._describe(
            holder=exclusive.holder,
            damaged=exclusive.damaged,
            holders=tuple(Party(node, *owner, since) for (node, owner), since in self._readers.items()),
            readers=len(self._waiting_readers),
        )

    def _serve(self, now: int) -> list[Reply]:
        """Grant the lock to the threads whose turn it is, unless they conflict with its holders."""
        if self._exclusive.holders or (self._readers and self._waiting_writers):
            return []
        if self._waiting_readers and (self._is_write_phase or not self._waiting_writers):
            self._is_write_phase = False
            if self._exclusive.is_damaged:
                return self._grant_exclusively(self._waiting_readers.pop(), now)
            batch = self._waiting_readers.clear()
            self._readers.update({(waiter.node, waiter.owner): now for waiter in batch})
            return [self.reply(waiter) for waiter in batch]
        if self._waiting_writers:
            waiter = self._waiting_writers.pop(self._last_node)
            self._is_write_phase, self._last_node = True, waiter.node
            return self._grant_exclusively(waiter, now)
        if not self._readers:
            self._last_node = NO_NODE
        return []

    def _grant_exclusively(self, waiter: Waiter, now: int) -> list[Reply]:
        return self._exclusive.acquire(replace(waiter, since=now))

    def close(self) -> list[Reply]:
        """End every waiting call with CLOSED."""
        return self._exclusive.close() + super().close()

    @property
    def _saved_exclusive(self) -> bytes:
        return self._exclusive.save()

    @_saved_exclusive.setter
    def _saved_exclusive(self, saved: bytes) -> None:
        self._exclusive.restore(saved)
