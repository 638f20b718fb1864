"""Messages about heaps, exchanged between workers, managers and the coordinator.

This module defines their types, which `dsm.protocol.wire.control` and `dsm.protocol.wire.membership` include
in their unions.  A heap is identified by its number, and a pool by its heap and `node`.

Small blocks rarely need a message.  A worker allocates and frees them in its block cache
(`dsm._native.caches`), a memory file that it receives with `HeapOpened`.  The file also collects freed blocks
that belong to other nodes, so that they can be sent back in batches.
"""

from collections.abc import Iterable

import msgspec

from dsm.base.limits import MAX_CONTROL_BYTES
from dsm.base.types import HeapOptions, HeapRecord

#: Maximum length of the source location (``file:line``) that is recorded for a block.
MAX_PLACE = 400


class OpenHeap(msgspec.Struct, frozen=True, tag=True):
    """Create a heap, or open the existing one with that name.

    Answer: `HeapOpened`, with the descriptor of a block cache if the worker does not have one yet.
    """

    options: HeapOptions
    #: Names of the options that an existing heap must match.
    given: tuple[str, ...] = ()
    #: Numbers of the heaps for which the worker has a cache.
    cached: tuple[int, ...] = ()
    #: False if an eager heap should not get its first extent yet.
    prepare: bool = True


class HeapOpened(msgspec.Struct, frozen=True, tag=True):
    """The heap, and whether this request created it."""

    heap: HeapRecord
    created: bool


class FindHeap(msgspec.Struct, frozen=True, tag=True):
    """Open an existing heap by number or name.  Answer: the same as for `OpenHeap`."""

    key: str | int
    cached: tuple[int, ...] = ()


class DestroyHeap(msgspec.Struct, frozen=True, tag=True):
    """Destroy a heap with all its memory.  Answer: `Done`, once no worker can access it."""

    heap: int


class HeapTake(msgspec.Struct, frozen=True, tag=True):
    """Allocate 1 to `count` small blocks of a size class for this worker's cache.  Answer: `HeapTaken`."""

    heap: int
    size_class: int
    count: int


class HeapTaken(msgspec.Struct, frozen=True, tag=True):
    """A batch of small blocks, for `BlockCache.fill`."""

    number: int
    addresses: tuple[int, ...]
    #: Region numbers of extents that are new to this worker, and of those that were removed.
    extents: tuple[int, ...] = ()
    gone: tuple[int, ...] = ()
    #: True if other nodes have freed blocks of this pool, so this node's copies of them may be stale.
    follows_remote_frees: bool = False


class HeapReturn(msgspec.Struct, frozen=True, tag=True):
    """Return a batch from this worker's cache to the pools.  Answer: `HeapReturned`.

    If the cache holds freed blocks that belong to other nodes, the manager sends them back too.
    """

    heap: int
    #: Number of the batch; 0 to return only blocks of other nodes.
    number: int = 0
    addresses: tuple[int, ...] = ()


class HeapReturned(msgspec.Struct, frozen=True, tag=True):
    """The blocks are back in their pools."""

    #: Addresses of blocks that were already free.
    refused: tuple[int, ...] = ()
    gone: tuple[int, ...] = ()


class HeapAllocate(msgspec.Struct, frozen=True, tag=True):
    """Allocate one block from this node's pool, without the cache.  Answer: `HeapAllocated`."""

    heap: int
    nbytes: int
    align: int = 16
    #: In debug mode: the source line that is allocating the block.
    place: str = ""


class HeapAllocated(msgspec.Struct, frozen=True, tag=True):
    """The new block."""

    address: int
    usable: int
    #: True if the memory has never been allocated before and therefore contains zeros.
    fresh: bool
    extents: tuple[int, ...] = ()
    gone: tuple[int, ...] = ()
    follows_remote_frees: bool = False


class HeapFree(msgspec.Struct, frozen=True, tag=True):
    """Free one block in the pool of a node.  Answer: `HeapFreed`."""

    heap: int
    node: int
    address: int
    #: The requested size.
    nbytes: int
    #: In debug mode: the source line that is freeing the block.  Empty to undo an interrupted allocation.
    place: str = ""


class DebugBlock(msgspec.Struct, frozen=True):
    """A live or freed block of a heap in debug mode, without its guards."""

    address: int
    nbytes: int
    align: int
    #: The source lines that allocated and freed the block.  `freed` is empty for a live block.
    place: str
    freed: str = ""


class HeapFreed(msgspec.Struct, frozen=True, tag=True):
    """The block was freed."""

    #: In debug mode: blocks that are leaving the quarantine.  The worker checks them, then sends
    #: `HeapRetire`.
    retiring: tuple[DebugBlock, ...] = ()
    #: True if the block's pool was lost along with its node.
    lost: bool = False


class HeapRetire(msgspec.Struct, frozen=True, tag=True):
    """In debug mode: these freed blocks have been checked, so their memory can be reused.  Answer: `Done`."""

    heap: int
    node: int
    addresses: tuple[int, ...]


class HeapGuarded(msgspec.Struct, frozen=True, tag=True):
    """In debug mode: the worker has written the guards around this new block.  Answer: `Done`."""

    heap: int
    node: int
    address: int


class HeapGrow(msgspec.Struct, frozen=True, tag=True):
    """Resize a block in place.  Answer: `HeapGrown`."""

    heap: int
    node: int
    address: int
    nbytes: int
    #: The size that was last requested for the block.
    before: int


class HeapGrown(msgspec.Struct, frozen=True, tag=True):
    """Whether there was room to resize the block, and its current size in bytes."""

    grown: bool
    usable: int


class HeapUnrequested(msgspec.Struct, frozen=True, tag=True):
    """Report by how many bytes a direct block's pages exceed the requested size.  Answer: `Done`.

    This is sent to the node that created the block.  Until the message arrives, that node counts all pages of
    the block as requested.
    """

    heap: int
    node: int
    region: int
    nbytes: int


class HeapFindBlock(msgspec.Struct, frozen=True, tag=True):
    """Describe the live block that starts at an address.  Answer: `HeapBlockFound`."""

    heap: int
    node: int
    address: int
    #: In debug mode: the source line that is about to free the block.
    place: str = ""


class HeapBlockFound(msgspec.Struct, frozen=True, tag=True):
    """A live block."""

    usable: int
    #: In debug mode: the block's alignment, and the source line that allocated it.
    align: int = 16
    place: str = ""


class HeapTrim(msgspec.Struct, frozen=True, tag=True):
    """Return every empty extent to the system, on all nodes.  Answer: `Done`."""

    heap: int


class HeapFigures(msgspec.Struct, frozen=True, tag=True):
    """Collect the statistics of each node's pool.  Answer: `HeapCounted`."""

    heap: int


class PoolFigures(msgspec.Struct, frozen=True):
    """Statistics of one node's pool; ``managed == used + cached + spare + free``.

    Attributes
    ----------
    node
        Number of the node.
    extents, managed
        Number of extents, and their total size in bytes.
    used, in_use
        Bytes of live blocks, rounded up to size classes, and the number of these blocks.
    cached
        Bytes of free blocks in workers' caches or, in debug mode, of freed blocks in quarantine.
    spare
        Bytes of free blocks that only allocations of the same size class can use.
    free, largest_free
        Bytes that any allocation can use, and the largest block that fits without another extent.
    peak
        The highest ``used + cached`` so far.
    locked
        Bytes of extents that are locked in memory.
    """

    node: int
    extents: int = 0
    managed: int = 0
    used: int = 0
    in_use: int = 0
    cached: int = 0
    spare: int = 0
    free: int = 0
    largest_free: int = 0
    peak: int = 0
    locked: int = 0


class PoolCount(PoolFigures, frozen=True):
    """Statistics of one node's pool, with counters of its blocks."""

    #: Requested bytes of live blocks, minus the padding that rounds direct blocks up to whole pages.  Adding
    #: the size of all direct blocks gives the total number of requested bytes.
    requested: int = 0
    allocations: int = 0
    frees: int = 0
    #: `refused` counts double frees.  `lost` counts freed blocks that belong to a lost node.
    refused: int = 0
    lost: int = 0
    #: The padding that was subtracted from `requested`.
    unrequested: int = 0


class HeapCounted(msgspec.Struct, frozen=True, tag=True):
    """The pools of a heap, by node."""

    pools: tuple[PoolCount, ...]
    #: Number of direct blocks, and their total size in bytes.
    blocks: int = 0
    block_bytes: int = 0
    #: Nodes that did not answer.
    silent: tuple[int, ...] = ()


class HeapCheck(msgspec.Struct, frozen=True, tag=True):
    """Verify the invariants of each node's pool.  Answer: `HeapChecked`."""

    heap: int


class HeapChecked(msgspec.Struct, frozen=True, tag=True):
    """The result of `HeapCheck`."""

    #: Describes the first invariant that does not hold; empty if all of them hold.
    wrong: str = ""
    #: Nodes that did not answer.
    silent: tuple[int, ...] = ()
    #: Dead nodes whose pools were checked by their successors.
    inherited: tuple[int, ...] = ()


class HeapBlocks(msgspec.Struct, frozen=True, tag=True):
    """In debug mode: list the blocks of a pool at addresses above `after`.  Answer: `HeapListed`."""

    heap: int
    node: int
    after: int = 0
    #: True to wait for the answer as long as the node is alive, False to wait only for a limited time.
    patient: bool = False


class HeapListed(msgspec.Struct, frozen=True, tag=True):
    """Live and freed blocks, in the order of their addresses."""

    blocks: tuple[DebugBlock, ...]
    #: Whether there are more blocks at higher addresses.
    more: bool
    #: Region numbers of all extents.
    extents: tuple[int, ...] = ()


class AllocatedRun(msgspec.Struct, frozen=True, array_like=True):
    """One allocated block of `size` bytes, or a span of such blocks."""

    address: int
    size: int
    #: For each block of a span, "1" if it is allocated and otherwise "0".
    used: str = ""
    #: In debug mode: the fields of the `DebugBlock` between the guards.
    nbytes: int = 0
    align: int = 0
    place: str = ""


def fitting_runs(runs: Iterable[AllocatedRun]) -> tuple[AllocatedRun, ...]:
    """Return as many of the first runs as fit into a message."""
    taken, size = [], 0
    for run in runs:
        taken.append(run)
        size += len(msgspec.msgpack.encode(run))
        if size > MAX_CONTROL_BYTES // 4:
            break
    return tuple(taken)


class HeapExport(msgspec.Struct, frozen=True, tag=True):
    """List the allocated blocks in a range of addresses, for a checkpoint.  Answer: `HeapExported`."""

    heap: int
    node: int
    start: int
    end: int


class HeapExported(msgspec.Struct, frozen=True, tag=True):
    """The first runs of the range, in ascending order."""

    runs: tuple[AllocatedRun, ...]


class HeapImport(msgspec.Struct, frozen=True, tag=True):
    """Add an extent from a checkpoint, or more of its runs, to this node's pool.  Answer: `HeapReturned`."""

    heap: int
    region: int
    runs: tuple[AllocatedRun, ...]
    #: Bytes to add to `PoolCount.requested`.
    requested: int


#: Requests from a worker to its manager, and the replies.
WorkerRequest = (
    OpenHeap | FindHeap | DestroyHeap | HeapTake | HeapReturn | HeapAllocate | HeapFree | HeapRetire |
    HeapGuarded | HeapGrow | HeapUnrequested | HeapFindBlock | HeapTrim | HeapFigures | HeapCheck | HeapBlocks
    | HeapExport | HeapImport
)  # fmt: skip
WorkerReply = (
    HeapOpened | HeapTaken | HeapReturned | HeapAllocated | HeapFreed | HeapGrown | HeapBlockFound |
    HeapCounted | HeapChecked | HeapListed | HeapExported
)  # fmt: skip


class HeapFlush(msgspec.Struct, frozen=True, tag=True):
    """Between managers: send freed blocks that belong to other nodes back to their pools.

    Answer: `HeapDone`, once the pools have received the blocks.
    """

    heap: int


class HeapFreeMany(msgspec.Struct, frozen=True, tag=True):
    """Between managers: free these blocks in the receiver's pool.  Answer: `HeapReturned`."""

    heap: int
    #: Address and requested size of each block.
    blocks: tuple[tuple[int, int], ...]


class HeapDirectFreed(msgspec.Struct, frozen=True, tag=True):
    """Between managers: record that the coordinator has freed a direct block.  Answer: `HeapDone`."""

    heap: int


class HeapDone(msgspec.Struct, frozen=True, tag=True):
    """The request was carried out."""


class HeapRefused(msgspec.Struct, frozen=True, tag=True):
    """The request failed; `status` is a `dsm.errors.Status`."""

    status: int
    message: str


#: Requests from one manager about another's pool, and the replies.
NodeRequest = (
    HeapFree | HeapRetire | HeapGrow | HeapUnrequested | HeapFindBlock | HeapTrim | HeapFigures | HeapCheck
    | HeapBlocks | HeapFlush | HeapFreeMany | HeapGuarded | HeapDirectFreed | HeapExport
)  # fmt: skip
NodeReply = (
    HeapFreed
    | HeapGrown
    | HeapBlockFound
    | HeapCounted
    | HeapChecked
    | HeapListed
    | HeapExported
    | HeapReturned
    | HeapDone
    | HeapRefused
)


#: The origin of the store's requests, whichever node leads it.
STORE_ORIGIN = -1


class PoolRequestId(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a request that may be repeated after a takeover."""

    #: A node, or `STORE_ORIGIN`.
    origin: int
    serial: int
    #: The origin has the replies to all its requests with lower serial numbers.
    oldest: int


class PoolRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request from one manager about another's pool."""

    body: NodeRequest
    #: The company that has the pool; None for the receiver's own.
    company: int | None = None
    request_id: PoolRequestId | None = None


class PoolReply(msgspec.Struct, frozen=True):
    """The reply to a `PoolRequest`."""

    body: NodeReply


class FoundHeap(msgspec.Struct, frozen=True, tag=True):
    """The coordinator's reply to `OpenHeap` and `FindHeap`."""

    heap: HeapRecord
    created: bool
