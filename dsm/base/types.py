"""Descriptions of regions, heaps and synchronization objects that all processes of a cluster share."""

from typing import Annotated, Literal

import msgspec

from dsm.base import limits
from dsm.base.limits import OS_PAGE_BYTES

#: Consistency models that a region can use.
CONSISTENCIES = ("sequential", "release", "bounded")
#: Rules that assign a directory node to each page.  `RegionOptions.home` can also be the number of a node.
PLACEMENTS = ("first-touch", "block", "cyclic")
#: What a region holds: an array or raw memory that the program created, an extent of a heap's pool, a single
#: block, a lease, or packed regions.
USES = ("array", "extent", "block", "lease", "arena")
#: Maximum number of parties of a barrier.
MAX_PARTIES = 2**31 - 1
#: Maximum number of units of a semaphore.
MAX_UNITS = 2**63 - 1

#: Name of the barrier that all workers of a job share.
JOB_BARRIER = "dsm.job"
#: The names of a group's objects consist of this prefix, the node that should be their home, a dot and more.
GROUP_PREFIX = "dsm.group."
#: The prefix of the ticket and the locks with which ranks load an array together.
LOAD_PREFIX = "dsm.load."
#: The heap of `Node.numpy_memory`, and the prefix of the heaps that hold data objects.
NUMPY_HEAP, OBJECT_HEAP_PREFIX = "dsm.numpy", "dsm.objects."
#: These end the names of the groups whose barriers start and finish the parallel calls of a serial script.
CALL_START, CALL_FINISH = ".start", ".finish"
#: Name of the atomic that `Node.acquire` reads and `Node.release` writes.
FENCE = "dsm.fence"
#: Synchronization objects of these kinds have a value, so they exist until they are destroyed.
DESTROYABLE_KINDS = frozenset({"atomic", "event", "semaphore"})
#: If a condition creates its own lock, the lock's name is this prefix followed by the name of the condition.
CONDITION_LOCK = "dsm.condition."


class ArrayLayout(msgspec.Struct, frozen=True):
    """Shape, dtype and order of the array at the start of a region."""

    shape: tuple[int, ...]
    #: The dtype as JSON, encoded by `dsm.worker.arrays.layouts`.
    dtype: str
    #: ``"C"`` or ``"F"``.
    order: str = "C"
    #: With ``"rows"``, each index of the first axis has an equal number of the region's pages.
    align: Literal["rows"] | None = None


class PickledObject(msgspec.Struct, frozen=True):
    """The properties that all callers of `Node.share` must agree on.  The pickle is in the region."""

    #: Name of the object's class.
    kind: str
    #: Checksum of the shapes and dtypes of its arrays.
    signature: int


#: A position in a file or region.
Offset = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class SourceFile(msgspec.Struct, frozen=True):
    """A file that holds the initial contents of a region."""

    path: bytes
    #: The loading worker's descriptor in /proc, in case the file is replaced before a node has opened it.
    alias: bytes
    #: The only host that may read the file; empty if any host may.
    host: str
    inode: int
    size: int
    modified_ns: int
    #: Position of the region's first byte in the file.
    offset: Offset


class FileOrigin(msgspec.Struct, frozen=True):
    """The file that a region was loaded from, on demand or not."""

    path: bytes
    #: The loading worker's host.  Other hosts may have their own copies, with other modification times.
    host: str
    modified_ns: int


class RegionOptions(msgspec.Struct, frozen=True):
    """The options that a region was created with."""

    nbytes: int
    name: str | None = None
    page_size: int = OS_PAGE_BYTES
    #: One of `CONSISTENCIES`.
    consistency: str = "sequential"
    #: One of `PLACEMENTS`, or a node's number.
    home: str | int = "first-touch"
    #: A pattern that is repeated to fill the region when it is created; if it is empty, the region is zeroed.
    fill: bytes = b""
    layout: ArrayLayout | None = None
    #: Maximum age of a value in nanoseconds if the consistency is "bounded"; otherwise 0.
    max_staleness_ns: int = 0
    #: One of `USES`.
    use: str = "array"
    #: Name of the heap that this memory belongs to.  The region counts toward that heap's size limit.
    heap: str | None = None
    #: Number of backups of each page.  The coordinator replaces None with the cluster's default.
    replicas: int | None = None
    #: If set, untouched pages come from this file instead of `fill`.
    source: SourceFile | None = None
    #: The only rank that may write; None if all workers may.
    writer: int | None = None
    #: True if the owner of a "release" page keeps it even if it does not use it.
    keeps_homes: bool = False
    #: Lets `Node.load` tell whether an existing region holds the requested file.  Nodes ignore it.
    origin: FileOrigin | Literal["checkpoint"] | None = None
    #: Set instead of `layout` if the region holds an object.
    pickled: PickledObject | None = None
    #: For an array without a name: the program's line that created it, as ``heat.py:12``.
    created_at: str = ""

    @property
    def starts_as_zeros(self) -> bool:
        """True if untouched pages need not be filled."""
        return not self.fill and self.source is None


class RegionInfo(msgspec.Struct, frozen=True, omit_defaults=True):
    """Describes a region in the metadata store and in all processes of the cluster."""

    #: The region's number, starting at 1.  The cluster never reuses a number.
    region: int
    options: RegionOptions
    #: Address of the region's first byte, which is the same in every worker.
    address: int
    #: Nodes that can keep the directory of a page: all that were alive when the region was created.  Nodes
    #: join one at a time in ascending order, so any other node below the highest member was already dead.
    #: Recovery with replicas relies on this to decide whether a lost company may have held pages.
    members: tuple[int, ...]
    #: For a packed region, the number of the arena that has its pages; otherwise 0.
    arena: int = 0

    @property
    def pages(self) -> int:
        """Number of pages: at least one, so that even an empty array has an address."""
        return max(1, -(-self.options.nbytes // self.options.page_size))

    @property
    def size(self) -> int:
        """Size in bytes, rounded up to whole pages."""
        return self.pages * self.options.page_size


class RetiredRegion(msgspec.Struct, frozen=True):
    """A destroyed region whose addresses are not free yet.  The fields are those of its `RegionInfo`."""

    region: int
    address: Offset
    size: Offset
    arena: int


class HeapOptions(msgspec.Struct, frozen=True):
    """The options that a heap was created with; `heap_options` fills in the defaults."""

    name: str
    #: One of `HEAP_KINDS`.
    kind: str
    #: One of `HEAP_MANAGERS`.  This is the default, which each allocation can override.
    manager: str
    #: Size in bytes of the extents that are added to a pool when it grows.
    min_system_alloc: int
    #: Maximum size in bytes of the heap's memory on all nodes together; 0: no limit.
    max_bytes: int
    page_size: int
    #: One of `HEAP_CONSISTENCIES`.
    consistency: str
    debug: bool


class HeapRecord(msgspec.Struct, frozen=True):
    """Describes a heap in the metadata store."""

    #: The heap's number, starting at 1.  The cluster never reuses a number.
    number: int
    options: HeapOptions


class SyncObject(msgspec.Struct, frozen=True):
    """Describes a synchronization object in the metadata store."""

    #: The object's number, starting at 1.  Only transient objects reuse numbers, after a billion others.
    object: int
    #: ``"lock"``, ``"rwlock"``, ``"semaphore"``, ``"condition"``, ``"event"``, ``"barrier"`` or ``"atomic"``.
    kind: str
    name: str
    #: The node that keeps the object's state.
    home: int
    #: The number of parties of a barrier, the initial value of an atomic, the units of a semaphore, or the
    #: number of a condition's lock; otherwise 0.
    value: int = 0
    #: True for a semaphore whose units must be released by the process that acquired them.
    bounded: bool = False

    @property
    def is_transient(self) -> bool:
        """Whether the cluster forgets the object once it is idle and no worker has it open."""
        is_of_job = self.kind == "barrier" and self.name.startswith(JOB_BARRIER)
        return not is_of_job and self.kind not in DESTROYABLE_KINDS

    @property
    def round_bytes(self) -> int:
        """The most bytes of values in a round of the job's barrier or a group's; 0 for other objects."""
        if self.kind != "barrier" or not self.name.startswith((JOB_BARRIER, GROUP_PREFIX)):
            return 0
        most = max(limits.GROUP_ROUND_BYTES, self.value * limits.ROUND_BYTES_PER_RANK)
        needed = min(self.value * limits.MAX_VALUE_BYTES, limits.MAX_ROUND_BYTES)
        return min(needed, most) if self.is_transient else needed


def is_call_barrier(name: str | None, suffix: str | tuple[str, ...] = (CALL_START, CALL_FINISH)) -> bool:
    """Return whether a name is that of the barrier at the start or the end of parallel calls."""
    return bool(name and name.startswith(GROUP_PREFIX) and name.endswith(suffix))


def is_internal(kind: str, name: str, uses_barriers: bool) -> bool:
    """Return whether a synchronization object means nothing to the program's author.

    The barriers of the job and its groups exist in any case, so they matter only if the program uses them.
    """
    if kind == "barrier" and name.startswith((JOB_BARRIER, GROUP_PREFIX)):
        return is_call_barrier(name) or not uses_barriers
    return name.startswith((f"{JOB_BARRIER}.", GROUP_PREFIX, LOAD_PREFIX)) or name == FENCE
