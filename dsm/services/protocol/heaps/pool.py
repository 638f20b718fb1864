"""A pool allocates blocks of any size, and batches of small objects, from multiple extents of memory.

It knows which addresses are allocated, but not who is using them, and it never touches the memory.  The
manager of a node has one pool per heap, and a lease server has one for its leases.  A pool is not
thread-safe.

*Blocks* come straight from the allocator (`dsm.services.protocol.heaps.allocator`).  *Objects* belong to a
size class (`dsm.protocol.memory.size_classes`) and come from *spans*: blocks that are cut into objects of one
class.  `take` and `free_batch` move a batch of objects at a time.  An empty span is freed immediately,
because workers keep free objects in caches of their own.

`free`, `grow`, `usable_size` and `free_batch` accept blocks and objects, so callers need not distinguish
them.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from dsm.base.limits import ADDRESS_ALIGNMENT
from dsm.errors import InternalError, UsageError
from dsm.protocol.memory.size_classes import CLASSES, GRANULE_BYTES, SIZES, SPAN_OBJECTS, STEP_BYTES
from dsm.services.protocol.heaps.allocator import Allocator, block_bytes

_GRANULE_SHIFT: Final = GRANULE_BYTES.bit_length() - 1


class PoolUsage(msgspec.Struct, frozen=True):
    """How much of a pool is in use at one moment; ``managed == used + spare + free``.

    Attributes
    ----------
    extents, managed
        Number of extents, and their total size in bytes.
    live, used
        Number of allocated blocks and objects, and the number of bytes that they take.
    spare
        Bytes of free objects, which only allocations of the same class can use.
    free, largest_free
        Bytes that any allocation can use, and the largest block that fits without another extent.
    peak
        The highest `used` so far.
    """

    extents: int
    managed: int
    live: int
    used: int
    spare: int
    free: int
    largest_free: int
    peak: int


class Pool:
    """Allocates blocks and objects in extents of memory.  It starts without extents."""

    def __init__(self) -> None:
        self._allocator = Allocator()
        #: Maps each granule of addresses to the span that covers it.  Spans start at granule boundaries, so
        #: no two spans share a granule.
        self._spans: dict[int, Span] = {}
        #: Spans with free objects, by class.
        self._partial: list[dict[Span, None]] = [{} for _ in range(CLASSES)]
        self._span_count = 0
        #: Sizes in bytes; see the fields of `PoolUsage` with the same names.
        self._managed = self._used = self._spare = self._peak = 0
        #: Number of allocated objects.
        self._objects = 0
        #: Called with the start of each block or span that changes.
        self.on_change: list[Callable[[int], None]] = []

    # -- extents -----------------------------------------------------------------------------------------

    def add_extent(self, address: int, nbytes: int) -> None:
        """Add memory for blocks and objects.

        Raises
        ------
        UsageError
            The extent overlaps another one, or its address or size is not a positive multiple of 32.
        """
        self._allocator.add_extent(address, nbytes)
        self._managed += nbytes

    def remove_extent(self, address: int) -> None:
        """Remove an extent in which nothing is allocated.

        Raises
        ------
        UsageError
            No extent starts there, or it is in use.
        """
        self._managed -= self._allocator.remove_extent(address)

    def empty_extents(self) -> list[int]:
        """Return the addresses of extents in which nothing is allocated."""
        return self._allocator.empty_extents()

    def extent_of(self, address: int) -> int | None:
        """Return the start of the extent that contains an address."""
        return self._allocator.extent_of(address)

    # -- blocks ------------------------------------------------------------------------------------------

    def allocate(self, nbytes: int, align: int = STEP_BYTES) -> int | None:
        """Return the address of a new block, or None if no free part of an extent is long enough.

        Parameters
        ----------
        nbytes
            Size in bytes; 0 is treated as 1.
        align
            A power of two; the address is a multiple of it.

        Raises
        ------
        UsageError
            The size is negative, or the alignment is not a power of two.
        """
        _verify(nbytes, align)
        address = self._allocator.allocate(nbytes, align)
        if address is not None:
            self._use(block_bytes(nbytes))
            for notify in self.on_change:
                notify(address)
        return address

    def free(self, address: int) -> int:
        """Free a block or an object and return its size in bytes.

        Raises
        ------
        UsageError
            No block or object starts there.  The message describes what is there.
        """
        size = self.usable_size(address)
        if self._span_at(address) is None:
            self._allocator.free(address)
            self._used -= size
            for notify in self.on_change:
                notify(address)
        else:
            self.free_batch((address,))
        return size

    def grow(self, address: int, nbytes: int) -> bool:
        """Make a block at least `nbytes` long without moving it; False if the memory after it is not free.

        An object can grow up to the size of its class, but not beyond.

        Raises
        ------
        UsageError
            No block or object starts there, or the size is negative.
        """
        _verify(nbytes, STEP_BYTES)
        before = self.usable_size(address)
        if nbytes <= before:
            return True
        if self._span_at(address) is not None or not self._allocator.grow(address, nbytes):
            return False
        self._use(self._allocator.size_of(address) - before)
        for notify in self.on_change:
            notify(address)
        return True

    def usable_size(self, address: int) -> int:
        """Return the size of a block or object in bytes.

        Raises
        ------
        UsageError
            No block or object starts there.  The message describes what is there.
        """
        span = self._span_at(address)
        if span is None:
            return self._allocator.size_of(address)
        if not span.has(address):
            raise UsageError(f"no block starts at {address:#x}: {span.explain(address)}")
        return span.size

    # -- objects of size classes -------------------------------------------------------------------------

    def take(self, cls: int, count: int) -> list[int]:
        """Allocate up to `count` objects of a class.  Returns fewer, or none, if the extents have no room.

        Adding an extent of `dsm.protocol.memory.size_classes.span_bytes` bytes makes room for more.
        """
        if not 0 <= cls < CLASSES or count < 0:
            raise UsageError(
                f"cannot allocate {count} objects of class {cls}: classes are 0 to {CLASSES - 1}"
            )
        partial = self._partial[cls]
        taken: list[int] = []
        while len(taken) < count:
            # `popitem` takes the last key of a dict.  Finding the first one would mean skipping all deleted
            # entries.
            span = partial.popitem()[0] if partial else self._cut_span(cls)
            if span is None:
                break
            taken += span.take(count - len(taken))
            for notify in self.on_change:
                notify(span.start)
            if span.live < span.count:
                partial[span] = None
        size = SIZES[cls]
        self._objects += len(taken)
        self._spare -= len(taken) * size
        self._use(len(taken) * size)
        while len(taken) < count:  # single blocks may fit where a span does not
            address = self.allocate(size)
            if address is None:
                break
            taken.append(address)
        return taken

    def free_batch(self, addresses: Iterable[int]) -> list[int]:
        """Free objects and blocks; return the addresses that could not be freed (see `explain`)."""
        refused: list[int] = []
        objects = nbytes = 0
        span: Span | None = None
        for address in addresses:
            if span is None or not span.start <= address < span.end:
                span = self._span_at(address)
                if span is None:
                    try:
                        self.free(address)
                    except UsageError:
                        refused.append(address)
                    continue
                for notify in self.on_change:
                    notify(span.start)
            if not span.free(address):
                refused.append(address)
                continue
            objects += 1
            nbytes += span.size
            if span.live + 1 == span.count:
                self._partial[span.cls][span] = None
            if not span.live:
                self._free_span(span)
                span = None
        self._objects -= objects
        self._used -= nbytes
        self._spare += nbytes
        return refused

    def explain(self, address: int) -> str:
        """Describe what is at an address, for error messages."""
        span = self._span_at(address)
        return self._allocator.explain(address) if span is None else span.explain(address)

    # -- copies of a pool --------------------------------------------------------------------------------

    def starts(self) -> Iterable[int]:
        """Return the addresses of all blocks and spans."""
        return self._allocator.blocks()

    def describe(self, start: int) -> int | tuple[int, bytes] | None:
        """Return the size of a block, or the class and the map of a span; None if neither starts there."""
        if start not in self._allocator:
            return None
        span = self._span_at(start)
        return self._allocator.size_of(start) if span is None else (span.cls, bytes(span.allocated))

    def restore(self, start: int, described: int | tuple[int, bytes]) -> None:
        """Add a block or span that another pool has described.  Add them in ascending order."""
        if isinstance(described, int):
            self._allocator.place(start, described)
            self._use(described)
            return
        cls, allocated = described
        self._allocator.place(start, len(allocated) * SIZES[cls])
        span = self._add_span(cls, start, len(allocated))
        for address, is_used in zip(span.take(span.count), allocated, strict=True):
            if not is_used:
                span.free(address)
                self._partial[cls][span] = None
        self._objects += span.live
        self._spare -= span.live * span.size
        self._use(span.live * span.size)

    # -- usage and invariants ----------------------------------------------------------------------------

    def usage(self) -> PoolUsage:
        """Return how much memory is managed, used and free."""
        return PoolUsage(
            extents=self._allocator.extents,
            managed=self._managed,
            live=len(self._allocator) - self._span_count + self._objects,
            used=self._used,
            spare=self._spare,
            free=self._allocator.free_bytes,
            largest_free=self._allocator.largest_free,
            peak=self._peak,
        )

    def check(self) -> None:
        """Verify every invariant.

        Raises
        ------
        InternalError
            An invariant does not hold.  The message describes the first such violation.
        """
        self._allocator.check()
        blocks = self._allocator.blocks()
        spans = dict.fromkeys(self._spans.values())
        for span in spans:
            if blocks.pop(span.start, 0) != span.end - span.start:
                raise InternalError(f"pool: the span at {span.start:#x} is not a block of the allocator")
            span.check()
            if not span.live:
                raise InternalError(f"pool: the span at {span.start:#x} is empty and was not freed")
            if (span in self._partial[span.cls]) != (span.live < span.count):
                raise InternalError(
                    f"pool: the span at {span.start:#x} is wrongly listed as full or as partly free"
                )
        if self._spans != {granule: span for span in spans for granule in _granules(span)}:
            raise InternalError("pool: the table of spans by address is wrong")
        if sum(map(len, self._partial)) != sum(span.live < span.count for span in spans):
            raise InternalError("pool: a freed span is still listed as partly free")
        objects = sum(span.live for span in spans)
        object_bytes = sum(span.live * span.size for span in spans)
        for name, counted, found in (
            ("spans", self._span_count, len(spans)),
            ("objects", self._objects, objects),
            ("used bytes", self._used, sum(blocks.values()) + object_bytes),
            ("spare bytes", self._spare, sum(span.end - span.start for span in spans) - object_bytes),
            ("managed bytes", self._managed, self._used + self._spare + self._allocator.free_bytes),
        ):
            if counted != found:
                raise InternalError(f"pool: the counter for {name} is {counted}, but a recount gives {found}")
        if self._peak < self._used:
            raise InternalError(f"pool: {self._used} bytes are used, more than the peak of {self._peak}")

    # -- spans -------------------------------------------------------------------------------------------

    def _cut_span(self, cls: int) -> Span | None:
        """Allocate a span, shrinking it if a full-size one does not fit; return None if there is no room."""
        size, count = SIZES[cls], SPAN_OBJECTS[cls]
        while count and count * size >= GRANULE_BYTES:
            address = self._allocator.allocate(count * size, GRANULE_BYTES)
            if address is not None:
                return self._add_span(cls, address, count)
            count //= 2
        return None

    def _add_span(self, cls: int, address: int, count: int) -> Span:
        span = Span(cls, address, count)
        self._spans.update(dict.fromkeys(_granules(span), span))
        self._span_count += 1
        self._spare += count * span.size
        return span

    def _free_span(self, span: Span) -> None:
        for granule in _granules(span):
            del self._spans[granule]
        del self._partial[span.cls][span]
        self._span_count -= 1
        self._spare -= span.end - span.start
        self._allocator.free(span.start)

    def _span_at(self, address: int) -> Span | None:
        span = self._spans.get(address >> _GRANULE_SHIFT)
        return span if span is not None and address < span.end else None

    def _use(self, nbytes: int) -> None:
        self._used += nbytes
        if self._used > self._peak:
            self._peak = self._used


class Span:
    """A block that is divided into `count` objects of class `cls`, all of them free at first."""

    __slots__ = ("allocated", "cls", "count", "end", "fresh", "live", "size", "spare", "start")

    def __init__(self, cls: int, start: int, count: int) -> None:
        self.cls = cls
        self.size = SIZES[cls]
        self.count = count
        self.start = start
        self.end = start + count * self.size
        #: For each object, 1 if it is allocated.
        self.allocated = bytearray(count)
        #: Number of allocated objects.
        self.live = 0
        #: Addresses of objects that were allocated and then freed.
        self.spare: list[int] = []
        #: Address of the first object that has never been allocated.
        self.fresh = start

    def has(self, address: int) -> bool:
        """Whether an allocated object starts at an address within the span."""
        index, inside = divmod(address - self.start, self.size)
        return not inside and self.allocated[index] == 1

    def take(self, count: int) -> list[int]:
        """Allocate up to `count` objects."""
        spare, size, start, allocated = self.spare, self.size, self.start, self.allocated
        taken = spare[: -count - 1 : -1]
        if taken:
            del spare[-len(taken) :]
            for address in taken:
                allocated[(address - start) // size] = 1
        lacking = count - len(taken)
        if lacking and self.fresh < self.end:
            stop = min(self.end, self.fresh + lacking * size)
            first, last = (self.fresh - start) // size, (stop - start) // size
            allocated[first:last] = b"\1" * (last - first)
            taken.extend(range(self.fresh, stop, size))
            self.fresh = stop
        self.live += len(taken)
        return taken

    def free(self, address: int) -> bool:
        """Free the object that starts at an address within the span; return False if there is none."""
        index, inside = divmod(address - self.start, self.size)
        if inside or not self.allocated[index]:
            return False
        self.allocated[index] = 0
        self.spare.append(address)
        self.live -= 1
        return True

    def explain(self, address: int) -> str:
        """Describe what is at an address within the span, for error messages."""
        inside = (address - self.start) % self.size
        if inside:
            return f"it is {inside} bytes inside an object of {self.size} bytes"
        if self.has(address):
            return f"an object of {self.size} bytes starts there"
        return f"the object of {self.size} bytes there is free (freed twice?)"

    def check(self) -> None:
        """Raise `InternalError` at the first invariant that does not hold."""
        if self.live != sum(self.allocated) or max(self.allocated) > 1:
            raise InternalError(
                f"span at {self.start:#x}: counted {self.live} objects, but the map has {sum(self.allocated)}"
            )
        if not self.start <= self.fresh <= self.end or (self.fresh - self.start) % self.size:
            raise InternalError(f"span at {self.start:#x}: its untouched part begins at {self.fresh:#x}")
        if self.live + len(self.spare) + (self.end - self.fresh) // self.size != self.count:
            raise InternalError(f"span at {self.start:#x}: objects were lost")
        if len(set(self.spare)) != len(self.spare):
            raise InternalError(f"span at {self.start:#x}: an object is listed as free twice")
        for address in self.spare:
            index, inside = divmod(address - self.start, self.size)
            if inside or not self.start <= address < self.fresh or self.allocated[index]:
                raise InternalError(f"span at {self.start:#x}: {address:#x} is both free and allocated")


def extent_for(nbytes: int, align: int = STEP_BYTES) -> int:
    """Return how large a new extent must be so that `Pool.allocate` can fit the block into it.

    The extent must start at a multiple of `ADDRESS_ALIGNMENT`, as regions do.

    Raises
    ------
    UsageError
        The size is negative, or the alignment is not a power of two.
    """
    _verify(nbytes, align)
    return block_bytes(nbytes) + (align if align > ADDRESS_ALIGNMENT else 0)


def _granules(span: Span) -> range:
    return range(span.start >> _GRANULE_SHIFT, (span.end + GRANULE_BYTES - 1) >> _GRANULE_SHIFT)


def _verify(nbytes: int, align: int) -> None:
    if nbytes < 0:
        raise UsageError(f"cannot allocate {nbytes} bytes: the size must not be negative")
    if align < 1 or align & (align - 1):
        raise UsageError(f"cannot align a block to {align}: the alignment must be a power of two")
