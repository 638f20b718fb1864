"""The types behind `dsm status`, which shows why a job is not making progress.

Each node describes itself in a `NodeStatus`.  The node that the command contacts collects these in a
`ClusterStatus`, which ``dsm status --json`` prints unchanged.  Times are ages in seconds, because clocks on
different hosts are never compared.
"""

from collections.abc import Iterator, Sequence

import msgspec

from dsm.base.fast_paths import Obstacle, by_cost, explain
from dsm.base.public import public
from dsm.base.text import join_numbers
from dsm.base.types import is_call_barrier, is_internal
from dsm.protocol.wire.companies import Company, GroupConfig

#: Maximum number of entries in each list of a `NodeStatus`.  `NodeStatus.left_out` counts the rest.
MAX_ENTRIES = 1000
#: State letters in ``/proc`` that explain why a process is doing nothing.
STOPPED = {"T": "stopped (SIGSTOP)", "t": "stopped by a debugger", "Z": "dead (a zombie)", "X": "dead"}


class WaitStatus(msgspec.Struct, frozen=True):
    """A thread that is waiting in dsm."""

    #: For pages: ``"read"``, ``"write"`` (faults), ``"prefetch"`` or ``"pin"``.  For an object: its kind, or
    #: the operation (``"unlock"``, ``"reset"``).  For the coordinator: ``"open"`` or ``"destroy"``.
    #: ``"idle"`` means that a rank of a serial script waits for the next parallel call.
    kind: str
    #: Number of the region or object, and its name if this node knows it.
    object: int
    name: str | None
    since_s: float
    #: The kernel's thread id.
    thread: int
    #: First page and number of pages; both are 0 if the thread is waiting for an object.
    page: int = 0
    count: int = 0
    #: The thread's token for objects; 0 for pages.
    token: int = 0
    #: Nodes that must reply: the directory nodes of the pages, or the home of the object.
    asked: tuple[int, ...] = ()
    #: Whether the thread is waiting for its own node to release or acquire memory (`NodeStatus.fencing`).
    fenced: bool = False


class WorkerStatus(msgspec.Struct, frozen=True):
    """A worker process."""

    worker: int
    #: -1 until the coordinator has assigned one.
    rank: int
    pid: int
    #: State letter from ``/proc/<pid>/stat``: R for running, S for sleeping, T for stopped.  Empty if the
    #: process has exited.
    state: str
    #: Processor time of all threads.
    cpu_s: float
    waits: tuple[WaitStatus, ...] = ()
    #: The name of its script; empty if that is unknown.
    program: str = ""
    #: For rank 0 of a serial script: ``"serial line heat.py:12"`` or ``"parallel call at heat.py:14"``.
    position: str = ""


class RegionStatus(msgspec.Struct, frozen=True):
    """A region on one node."""

    region: int
    name: str | None
    nbytes: int
    pages: int
    page_size: int
    #: Number of pages that this node has, and of those that only this node has; -1 if there are too many to
    #: count.
    here: int
    exclusive: int
    #: Number of lost pages whose directory node is this node; -1 if there are too many to count.
    lost: int = 0
    consistency: str = ""
    replicas: int = 0
    #: The only rank that may write; None if all workers may.
    writer: int | None = None
    #: Why fast paths are off on this node, the costliest reason first.
    obstacles: tuple[Obstacle, ...] = ()
    #: For an array without a name: the line that created it.  Only rank 0's node sees a reuse.
    created_at: str = ""


class LeaseStatus(msgspec.Struct, frozen=True):
    """A mapped lease."""

    #: A UUID.
    id: str
    region: int
    nbytes: int
    expires_in_s: float
    #: The node of the worker that took the lease.
    taken_on: int
    heap: str | None = None


class PinStatus(msgspec.Struct, frozen=True):
    """Pages that a worker has pinned or, if `granted` is false, is trying to pin."""

    worker: int
    region: int
    page: int
    count: int
    write: bool
    since_s: float
    granted: bool = True


class TransactionStatus(msgspec.Struct, frozen=True):
    """A page request that a directory node is serving.

    While the directory node is searching for copies after a node died, the requester is the dead node.
    """

    region: int
    page: int
    count: int
    write: bool
    requester: int
    #: Nodes that the request is waiting for: those that must invalidate their copies, or the owner that must
    #: send the pages.
    missing: tuple[int, ...]
    #: Nodes whose requests are queued behind this one, in order.
    queue: tuple[int, ...] = ()


class RevocationStatus(msgspec.Struct, frozen=True):
    """Pages that this node must invalidate or send to another node."""

    region: int
    page: int
    count: int
    write: bool
    requester: int
    #: Workers of this node that have not acknowledged the revocation.
    workers: tuple[int, ...] = ()


class Fencing(msgspec.Struct, frozen=True):
    """A release or acquire fence in progress on a node.  Workers' calls wait until it completes."""

    #: Nodes that have not acknowledged the diffs.
    nodes: tuple[int, ...] = ()
    #: Objects whose release is waiting for the fence.
    released: tuple[int, ...] = ()


class Unready(msgspec.Struct, frozen=True):
    """A region that cannot be opened yet."""

    region: int
    name: str | None
    #: The worker that must write the initial contents.  Both are -1 while nodes are still adding the region.
    node: int = -1
    worker: int = -1


class PartyStatus(msgspec.Struct, frozen=True):
    """A thread that holds an object or is waiting for it."""

    node: int
    worker: int
    token: int
    since_s: float


class ObjectStatus(msgspec.Struct, frozen=True):
    """A synchronization object, as its home describes it."""

    object: int
    kind: str
    name: str
    home: int
    #: The owner of a lock, or the writer of a rwlock.
    holder: PartyStatus | None = None
    #: Waiting threads, in the order in which they will be served or in which they arrived.  For a rwlock,
    #: readers come first.
    waiting: tuple[PartyStatus, ...] = ()
    #: Value of an atomic, number of parties of a barrier, free units of a semaphore, 1 for an event that is
    #: set, or the number of a condition's lock.
    value: int = 0
    #: True for a broken barrier, and for a lock whose next owner will get `OwnerDiedError`.
    damaged: bool = False
    #: Readers of a rwlock, or workers that hold units of a bounded semaphore (with token 0).
    holders: tuple[PartyStatus, ...] = ()
    #: Number of readers in `waiting`.
    readers: int = 0
    #: The node that a lock is lent to, which knows its owner and waiters; -1 if the lock is not lent.
    lent: int = -1


@public
class ObjectPoolInfo(msgspec.Struct):
    """The totals for a pool of data objects, summed over all nodes.

    Attributes
    ----------
    name, kind, manager
        As in `Node.pool`.
    closed
        Whether the pool only exists because it still has objects.
    objects, allocated, peak
        The number of live objects, their bytes including headers and padding, and the most bytes so far.
    managed
        Bytes that the pool has taken from the system.
    registrations, registered_bytes
        Only for the process that calls `ObjectPool.info`: how often the open pool's `register` function has
        succeeded, and the size of the memory that is registered now.
    """

    name: str
    kind: str
    manager: str
    closed: bool = False
    objects: int = 0
    allocated: int = 0
    peak: int = 0
    managed: int = 0
    registrations: int = 0
    registered_bytes: int = 0


@public
class ObjectTypeInfo(msgspec.Struct, frozen=True):
    """A type tag, whether it is registered, and the count and size (with headers) of its live objects."""

    tag: str
    registered: bool = False
    objects: int = 0
    nbytes: int = 0


class DataObjectStatus(msgspec.Struct, frozen=True):
    """A live data object.  `pool` is None for a wrapped object."""

    number: str
    tag: str
    nbytes: int
    pool: str | None
    node: int | None
    references: int
    #: The first of its published names.
    name: str | None
    remote_writes: bool = True


class StoreStatus(msgspec.Struct, frozen=True):
    """The data objects of a cluster.  The totals also include objects that are left out of the list."""

    pools: list[ObjectPoolInfo]
    types: list[ObjectTypeInfo]
    objects: list[DataObjectStatus]


class MemoryStatus(msgspec.Struct, frozen=True):
    """The memory of one node, in bytes.  Without a limit, `limit` and `target` are 0."""

    used: int = 0
    limit: int = 0
    #: The use above which the node evicts pages; less than `limit` while memory is short.
    target: int = 0


class NodeStatus(msgspec.Struct, frozen=True):
    """The status of one node."""

    node: int
    cluster: str
    epoch: int
    #: ``host:port`` at which the node accepts other nodes (empty if it accepts none), and the name of its
    #: local socket.
    address: str
    socket: str
    pid: int
    state: str
    uptime_s: float
    cpu_s: float
    #: Number of ranks in the job; 0 without a launcher.
    ranks: int
    #: Live nodes, as far as this node knows.
    members: tuple[int, ...]
    workers: tuple[WorkerStatus, ...] = ()
    regions: tuple[RegionStatus, ...] = ()
    pins: tuple[PinStatus, ...] = ()
    transactions: tuple[TransactionStatus, ...] = ()
    demands: tuple[RevocationStatus, ...] = ()
    #: Objects whose home is this node.
    objects: tuple[ObjectStatus, ...] = ()
    #: Locks and barriers that are lent to this node.
    lent: tuple[ObjectStatus, ...] = ()
    #: Regions that cannot be opened yet; only from the coordinator.
    unready: tuple[Unready, ...] = ()
    #: Mapped leases, in order of expiry; only from the coordinator.
    leases: tuple[LeaseStatus, ...] = ()
    fencing: Fencing | None = None
    #: Number of entries that were left out of the lists above.
    left_out: int = 0
    #: Only from the coordinator.
    store: StoreStatus | None = None
    group_config: GroupConfig = GroupConfig()
    #: The URL of the etcd that keeps the metadata, and why this node cannot reach it; otherwise empty.
    etcd: str = ""
    etcd_trouble: str = ""
    #: Whether the node's links use TLS.
    tls: bool = False
    #: Memory of the backup stores on this node.
    backup_bytes: int = 0
    memory: MemoryStatus = MemoryStatus()


class SilentNode(msgspec.Struct, frozen=True):
    """A member node that did not answer."""

    node: int
    #: Both ends of the connection to the node, as ``host:port``.  `local` is the end at the node that
    #: answered the command.
    remote: str = ""
    local: str = ""
    #: The process id of its manager, if it runs on the same host.
    pid: int = 0
    state: str = ""
    socket: str = ""


class ClusterStatus(msgspec.Struct, frozen=True):
    """The status of a cluster, as collected by one node."""

    cluster: str
    epoch: int
    #: The nodes that answered, in ascending order of node number.
    nodes: tuple[NodeStatus, ...]
    silent: tuple[SilentNode, ...] = ()

    @property
    def group_config(self) -> GroupConfig:
        """The newest group configuration that any node knows."""
        return max(self.nodes, key=lambda node: node.epoch).group_config if self.nodes else GroupConfig()


def slow_paths(nodes: Sequence[NodeStatus]) -> dict[int, list[str]]:
    """Return, for each region with obstacles, which fast paths are off, why, and on which nodes."""
    found: dict[int, dict[Obstacle, list[int]]] = {}
    for node in nodes:
        for region in node.regions:
            for obstacle in region.obstacles:
                found.setdefault(region.region, {}).setdefault(obstacle, []).append(node.node)

    return {region: list(_describe(where, len(nodes))) for region, where in found.items()}


def _describe(where: dict[Obstacle, list[int]], node_count: int) -> Iterator[str]:
    obstacles = by_cost(where)
    for index, obstacle in enumerate(obstacles):
        nodes = where[obstacle]
        if text := explain(obstacle, (it for it in obstacles[:index] if set(where[it]) >= set(nodes))):
            place = f"on {'node' if len(nodes) == 1 else 'nodes'} {join_numbers(nodes)}: "
            yield text if len(nodes) == node_count else place + text


def company_state(company: Company, group_config: GroupConfig) -> str:
    """Return ``protected``, ``filling`` (a new backup), ``exposed`` (too few backups) or ``lost``."""
    if not company.chain:
        return "lost"
    if company.filling:
        return "filling"
    return "exposed" if len(company.backups) < group_config.replicas else "protected"


def with_lent(parts: tuple[NodeStatus, ...]) -> tuple[NodeStatus, ...]:
    """Add the owner and the waiters to each cached lock or tree barrier, as its nodes report them."""
    here = {(part.node, it.object): it for part in parts for it in part.lent}
    if not here and not any(it.lent >= 0 for part in parts for it in part.objects):
        return parts
    seated: dict[int, list[PartyStatus]] = {}
    for it in here.values():
        if it.kind == "barrier":
            seated.setdefault(it.object, []).extend(it.waiting)

    def complete(it: ObjectStatus) -> ObjectStatus:
        if it.object not in seated:
            return _joined(it, here.get((it.lent, it.object)))
        waiting = sorted((*it.waiting, *seated[it.object]), key=lambda party: -party.since_s)
        return msgspec.structs.replace(it, waiting=tuple(waiting))

    return tuple(msgspec.structs.replace(part, objects=tuple(map(complete, part.objects))) for part in parts)


def _joined(it: ObjectStatus, borrower: ObjectStatus | None) -> ObjectStatus:
    if borrower is None:
        return it
    waiting = borrower.waiting + it.waiting
    return msgspec.structs.replace(
        it, holder=borrower.holder, waiting=waiting, damaged=it.damaged or borrower.damaged
    )


def own_objects(cluster: ClusterStatus) -> list[ObjectStatus]:
    """Return the synchronization objects without dsm's own.  A program with ranks uses the job's barrier."""
    objects = [it for node in cluster.nodes for it in node.objects]
    has_ranks = not any(is_call_barrier(it.name) for it in objects)
    return [it for it in objects if not is_internal(it.kind, it.name, has_ranks or bool(it.waiting))]
