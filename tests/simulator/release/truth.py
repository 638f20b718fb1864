"""The real happens-before, and what a read may return under release consistency.

`Clocks` follows the happens-before relation through the homes of locks, barriers and atomic cells, without
looking at the protocol.  A thread's clock counts its *epochs*, which end with each release.

`ReleaseTruth` keeps the history of every byte.  Each written byte is the unique number of its write.

* A read may return a write unless another write to the byte happened after it and before the read.  In a
  program without data races, only the last write is left.
* In a program without data races, every access comes after the last write to the byte.  A race means that a
  lock or barrier has let two threads in.
* No byte of a frame that is raised or mapped was never filled.
* The manager fills, receives into and discards only frames that no worker can access.

Sources: Lamport, "Time, clocks, and the ordering of events", 1978; the epochs follow Flanagan and Freund,
"FastTrack", 2009.
"""

from __future__ import annotations

from simulator.truth import READ, WRITE, Truth
from simulator.world import Violation

#: At position t, the latest epoch of thread t that has happened before.
type Clock = tuple[int, ...]


class Epoch:
    """One epoch of a thread, and what has happened before it."""

    __slots__ = ("clock", "number", "thread")

    def __init__(self, thread: int, number: int, clock: Clock) -> None:
        self.thread = thread
        self.number = number
        self.clock = clock


class Clocks:
    """The clocks of all threads and objects."""

    def __init__(self) -> None:
        #: Thread -> its current epoch, replaced whenever its number or clock changes.
        self.epochs: dict[int, Epoch] = {}
        self._objects: dict[int, Clock] = {}

    def epoch(self, thread: int) -> Epoch:
        """Return the current epoch of a thread."""
        epoch = self.epochs.get(thread)
        if epoch is None:
            epoch = self.epochs[thread] = Epoch(thread, 1, (0,) * thread + (1,))
        return epoch

    def release(self, thread: int) -> Clock:
        """Return the clock that a releasing call carries, and start a new epoch of the thread."""
        before = self.epoch(thread)
        number = before.number + 1
        clock = (*before.clock[:thread], number, *before.clock[thread + 1 :])
        self.epochs[thread] = Epoch(thread, number, clock)
        return before.clock

    def acquire(self, thread: int, clock: Clock) -> None:
        """Join the clock of a reply into that of the thread."""
        before = self.epoch(thread)
        after = joined(before.clock, clock)
        if after != before.clock:
            self.epochs[thread] = Epoch(thread, before.number, after)

    def arrives(self, number: int, clock: Clock) -> None:
        """Join the clock of a releasing call into that of the object."""
        self._objects[number] = joined(self._objects.get(number, ()), clock)

    def of(self, number: int) -> Clock:
        """Return the clock of an object."""
        return self._objects.get(number, ())


def joined(a: Clock, b: Clock) -> Clock:
    """Return the join of two clocks: at each position, the later epoch."""
    if len(a) < len(b):
        a, b = b, a
    return tuple(map(max, a, b)) + a[len(b) :]


#: Bytes of a simulated page.
PAGE_BYTES = 16
#: Each time a byte has had this many writes, those that no thread may read any more are forgotten.
_PRUNE_AT = 24
#: In place of the number of a write: later than all writes so far.
_NOW = 1 << 62


class Write:
    """One write."""

    __slots__ = ("epoch", "number")

    def __init__(self, number: int, epoch: Epoch) -> None:
        self.number = number
        self.epoch = epoch

    def precedes(self, number: int, epoch: Epoch) -> bool:
        """Whether this write happened before write `number`, which was made in `epoch`."""
        mine = self.epoch
        if mine.thread == epoch.thread:
            return self.number < number
        clock = epoch.clock
        return mine.thread < len(clock) and mine.number <= clock[mine.thread]

    def describe(self) -> str:
        """Describe the write for reports."""
        return f"{self.number} by thread {self.epoch.thread} in its epoch {self.epoch.number}"


class ReleaseTruth(Truth):
    """The history of one region, and the rules for it."""

    words = PAGE_BYTES

    def __init__(self, region: int, pages: int, fill: int) -> None:
        super().__init__(region, pages, fill)
        self.fill = fill
        self.clocks: Clocks
        #: (page, offset) -> its writes, in the order of the simulation.
        self.history: dict[tuple[int, int], list[Write]] = {}
        #: Write -> the value that a litmus test gave it.
        self.labels: dict[int, int] = {}
        #: Bytes that the program accesses with data races.
        self.racy: set[tuple[int, int]] = set()
        #: False after a death, when locks and barriers no longer order all accesses.
        self.orderly = True
        #: (page, offset) -> the values that `frames.Frame` has given codes, in order.
        self.coded: dict[tuple[int, int], list[int]] = {}

    # -- access of nodes -----------------------------------------------------------------------------------

    def raised(self, node: int, page: int, level: int, frame: list[int]) -> None:
        """Check a raised wanted level; workers will see the contents of `frame`."""
        bit = 1 << node
        if self.gone & bit:
            return
        self._complete(node, page, frame, "raises")
        self.wanted_read[page] |= bit
        if level == WRITE:
            self.wanted_write[page] |= bit

    def mapped(self, node: int, page: int, before: int, after: int, frame: list[int]) -> None:
        """Check a change of the highest level at which a worker of `node` has mapped `page`."""
        bit = 1 << node
        if self.gone & bit:
            return
        if after > before:
            self._complete(node, page, frame, "maps")
        for masks, level in ((self.mapped_read, READ), (self.mapped_write, WRITE)):
            masks[page] = masks[page] | bit if after >= level else masks[page] & ~bit

    def _complete(self, node: int, page: int, frame: list[int], does: str) -> None:
        if min(frame) < 0:
            raise self._broken(page, f"node {node} {does} a frame that holds {frame}")

    # -- reads and writes of threads ----------------------------------------------------------------------

    def wrote(self, thread, page: int, offset: int, number: int) -> None:
        """Note the write `number` of a thread to a byte."""
        epoch = self.clocks.epoch(thread.number)
        writes = self.history.setdefault((page, offset), [])
        if writes and not writes[-1].precedes(number, epoch):
            self._check_race(thread, page, offset, writes[-1], "writes")
        writes.append(Write(number, epoch))
        self.pages[page][offset] = number
        if len(writes) % _PRUNE_AT == 0:
            self._prune(writes)

    def found(self, thread, page: int, offset: int, value: int) -> None:
        """Check a value that a thread has read from a byte."""
        if self.gone >> thread.node.number & 1:
            return
        writes = self.history.get((page, offset))
        if not writes:
            if value != self.fill:
                raise self._wrong(thread, page, offset, value, "nothing was written to")
            return
        epoch = self.clocks.epoch(thread.number)
        last = writes[-1]
        if not last.precedes(_NOW, epoch):
            self._check_race(thread, page, offset, last, "reads")
        if value == last.number:
            return
        self._check_old(thread, page, offset, value)

    def _check_old(self, thread, page: int, offset: int, value: int) -> None:
        """Check a read that did not return the last write."""
        writes = self.history[page, offset]
        epoch = self.clocks.epoch(thread.number)
        source = next((write for write in reversed(writes) if write.number == value), None)
        if source is None and value != self.fill:
            raise self._wrong(thread, page, offset, value, "holds no such write:")
        write = self._overwriter(writes, source, epoch)
        if write is not None:
            raise self._wrong(thread, page, offset, value, f"{write.describe()} happened before; stale:")

    def _check_race(self, thread, page: int, offset: int, last: Write, does: str) -> None:
        if self.orderly and (page, offset) not in self.racy:
            raise self._broken(
                page,
                f"thread {thread.number} {does} byte {offset} in a race with {last.describe()}: "
                "a lock or barrier let both in",
            )

    def _wrong(self, thread, page: int, offset: int, value: int, why: str) -> Violation:
        writes = self.history.get((page, offset), ())
        known = "; ".join(write.describe() for write in writes[-6:])
        return self._broken(
            page,
            f"thread {thread.number} of node {thread.node.number} reads {value} from byte {offset}; "
            f"{why} byte {offset} (writes: {known}; clock {self.clocks.epoch(thread.number).clock})",
        )

    def _prune(self, writes: list[Write]) -> None:
        """Forget the writes that no thread may read any more."""
        epochs = self.clocks.epochs
        seen = [all(write.precedes(_NOW, epoch) for epoch in epochs.values()) for write in writes]
        writes[:] = [
            write
            for write in writes
            if not any(
                known and other is not write and write.precedes(other.number, other.epoch)
                for other, known in zip(writes, seen, strict=True)
            )
        ]

    # -- after a barrier ------------------------------------------------------------------------------------

    def is_latest(self, page: int, offset: int, value: int, thread: int) -> bool:
        """Whether a byte may hold `value` after a barrier of all living threads; `thread` is one of them."""
        writes = self.history.get((page, offset))
        if not writes:
            return value == self.fill
        source = next((write for write in reversed(writes) if write.number == value), None)
        if source is None and value != self.fill:
            return False
        return not self._overwriter(writes, source, self.clocks.epoch(thread))

    def _overwriter(self, writes: list[Write], source: Write | None, epoch: Epoch) -> Write | None:
        """Return a write that happened after `source` (None: the initial value) and before now in `epoch`."""
        for write in writes:
            if write.precedes(_NOW, epoch) and (
                source is None or (write is not source and source.precedes(write.number, write.epoch))
            ):
                return write
        return None
