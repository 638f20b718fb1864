"""Metadata messages between managers: joining, live nodes, announcements, and questions to other nodes.

Their payloads are encoded with MessagePack.
"""

import functools
import sys
from enum import IntEnum
from typing import Annotated, Literal

import msgspec

from dsm.base.limits import MAX_JOIN_BYTES, MAX_METADATA_BYTES, MAX_NODES, MESH_NODES, OS_PAGE_BYTES
from dsm.base.types import RegionInfo, RetiredRegion, SyncObject
from dsm.base.version import RELEASE
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.wire.companies import GroupConfig
from dsm.protocol.wire.control import (
    AwaitAddresses,
    CloseSync,
    CountWorkers,
    CreateRegion,
    DestroyRegion,
    DestroySync,
    Failed,
    FindUnguarded,
    Inventory,
    ListInventory,
    ListRegions,
    LocateNode,
    NodeAddress,
    OpenRegion,
    OpenSync,
    RegionList,
    RegionReady,
    RegionsRetired,
    WorkerCount,
    decode_with,
)
from dsm.protocol.wire.files import FileAnswer, FileQuestion
from dsm.protocol.wire.memory import mapped_leases
from dsm.protocol.wire.memory.heaps import DestroyHeap, FindHeap, FoundHeap, OpenHeap, PoolReply, PoolRequest
from dsm.protocol.wire.monitoring.administration import (
    Administered,
    CancelDrain,
    CoordinatorAction,
    NodeAction,
)
from dsm.protocol.wire.monitoring.observation import ObservationPart, ObservationQuestion
from dsm.protocol.wire.monitoring.profile import (
    ProfileText,
    ProfileUpdate,
    RecordingAnswer,
    RecordingQuestion,
)
from dsm.protocol.wire.monitoring.status import NodeStatus
from dsm.protocol.wire.races import ChangeBatch, RaceQuestion, RaceReport


class MetaKind(IntEnum):
    """Kinds of metadata messages.  A question and its answer have the same `request` number in the header."""

    #: New node to coordinator: `Join`.
    JOIN = 1
    #: Coordinator to new node: `Welcome`.
    WELCOME = 2
    #: New node to coordinator: I have opened the links that `Welcome` asked for.
    READY = 3
    #: Coordinator to members: `Members`.  With replicas or etcd, members also forward it to each other.
    MEMBERS = 4
    #: Member to coordinator: `WorkerQuestion`, answered by REPLY.
    ASK = 5
    #: Coordinator to member: `CoordinatorAnswer`.
    REPLY = 6
    #: Coordinator to members: `RegionInfo`, acknowledged with the same request number.
    REGION_ADD = 7
    #: Coordinator to members: destroy the region in the header; acknowledged once no worker can access it.
    REGION_DROP = 8
    #: Coordinator to the home of an object: `SyncObject`, acknowledged.
    SYNC_ADD = 9
    #: Member to coordinator: I have carried out the announcement with this request number.
    ACKNOWLEDGE = 10
    #: Node to all others: I am shutting down.
    LEAVE = 11
    #: Member to coordinator: I cannot reach the node in the header's region field.
    LOST = 12
    #: Coordinator to members: `Ranks`, acknowledged.
    RANKS = 13
    #: Coordinator to members: close the synchronization object in the header's region field; acknowledged.
    SYNC_DROP = 16
    #: With etcd, the coordinator or a candidate to its peers: I have lost a member; do you follow me?
    CANVASS = 17
    #: The answer, sent once the canvasser is the lowest member that the sender can reach.
    SUPPORT = 18
    #: Node to node, with replicas: I am running.
    HEARTBEAT = 19
    #: Node to node: request the receiver's status for `dsm status`.  Answered by STATUS.
    ASK_STATUS = 20
    #: The answer: `NodeStatus`.
    STATUS = 21
    #: Node to node: request page table rows.  `PageTableQuestion`, answered by PAGES with the same
    #: number.
    ASK_PAGES = 22
    #: The answer: `PageTablePart`.
    PAGES = 23
    #: Node to node: a question from the dashboard.  `ObservationQuestion`, answered by OBSERVATION.
    ASK_OBSERVATION = 24
    #: The answer: `ObservationPart`.
    OBSERVATION = 25
    #: Node to node: an administrative request for the receiver.  `NodeAction`, answered by ACTION.
    ASK_ACTION = 26
    #: The answer: `Administered` or `Failed`.
    ACTION = 27
    #: Member to each other member, once: `MemorySource`.
    MEMORY_SOURCE = 29
    #: Coordinator to members: destroy the heap in the header's region field; acknowledged.
    HEAP_DROP = 30
    #: Node to node: a request about the receiver's pool of a heap.  `PoolRequest`, answered by HEAP with the
    #: same request number.
    ASK_HEAP = 31
    #: The answer: `PoolReply`.
    HEAP = 32
    #: Node to node: a `FileQuestion` about saving or loading, answered by FILE.
    ASK_FILE = 40
    #: The answer: `FileAnswer`.
    FILE = 41
    #: Coordinator to the members of a large cluster, instead of MEMBERS: `MemberChanges`.
    CHANGES = 50
    #: Coordinator to a member of a large cluster: the region field counts the nodes with its `MemorySource`.
    MEMORY_SHARERS = 51
    #: Member to coordinator: `SharingHint`.
    HINT = 52
    #: Node to node: `RowRequest`, answered by ROWS.
    ASK_ROWS = 55
    #: The answer: `RowAnswer`.
    ROWS = 56
    #: Node to node: whom is this page waiting for?  `PageTableQuestion` for one page, answered by BLOCKER.
    ASK_BLOCKER = 57
    #: The answer: a node, or a negative number.
    BLOCKER = 58
    #: Coordinator to members: like REGION_DROP, for the packed region in `RetiredRegion`.
    PACKED_DROP = 60
    #: Coordinator to members: acknowledge once no process has a view of the destroyed region in the header.
    VACATE = 61
    #: Member to coordinator: `ProfileUpdate`, answered by PROFILE.
    UPDATE_PROFILE = 70
    #: The answer: `ProfileText`.
    PROFILE = 71
    #: Coordinator to members: `RecordingQuestion`, answered by RECORDING.
    ASK_RECORDING = 72
    #: The answer: `RecordingAnswer`.
    RECORDING = 73
    #: Writer to checker, in the race check: `ChangeBatch`, answered by CHECKED.
    CHECK = 80
    #: The answer, in the order of the batches.
    CHECKED = 81
    #: Node to node: `RaceQuestion`, answered by RACES.
    ASK_RACES = 82
    #: The answer: `RaceReport`.
    RACES = 83


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A live node and its address."""

    node: int
    #: ``host:port`` at which the node accepts other nodes.
    address: str


class Join(msgspec.Struct, frozen=True):
    """A new node's request to join.  `address` is the ``host:port`` at which the node accepts other nodes."""

    address: str
    #: Equal for nodes that would fail together.
    host: str = ""
    #: The node's version of dsm and byte order, which must equal the coordinator's.
    release: str = RELEASE
    byte_order: str = sys.byteorder
    #: If `address` has a host name: the same address in numbers, which can be dialed without blocking.
    numeric: str = ""
    #: Must equal the coordinator's, because a node cannot protect a part of an OS page.
    os_page_bytes: int = OS_PAGE_BYTES


class MemorySource(msgspec.Struct, frozen=True):
    """Where a node's memory comes from.  By default, nodes with the same source divide it equally."""

    host: str
    #: The inode of the cgroup that limits the node, or 0.
    cgroup: int


class SharingHint(msgspec.Struct, frozen=True):
    """An array whose pages nodes keep taking from each other, and a line that writes to it."""

    #: Empty for an unnamed array.
    name: str
    page_size: int
    #: Empty if the line is unknown.
    file: str
    line: int


class Welcome(msgspec.Struct, frozen=True, omit_defaults=True):
    """The answer to `Join`: the new node's number, and the state of the cluster."""

    node: int
    epoch: int
    cluster: str
    #: Number of ranks in the job; 0 without a launcher.
    ranks: int
    members: list[Member]
    regions: list[RegionInfo]
    #: Only with etcd: its URL, and the time on the clock that lease deadlines refer to.
    etcd: str = ""
    clock_ns: int = 0
    #: The cluster's DSM_MESH_NODES, and whether the new node joins without connecting to the members.
    mesh: Annotated[int, msgspec.Meta(ge=1)] = MESH_NODES
    is_sparse: bool = False
    #: The cluster's DSM_CHECK_RACES.
    checks_races: bool = False


class Members(msgspec.Struct, frozen=True):
    """The live nodes in ascending order.  A former member that is not listed is dead."""

    epoch: int
    nodes: list[int]
    #: Nodes with lower numbers are dead unless they are in `nodes`.
    decided: int = 0
    group_config: GroupConfig = GroupConfig()


class MemberChanges(msgspec.Struct, frozen=True):
    """The difference between the receiver's `Members` and the current ones."""

    epoch: int
    decided: int
    joined: list[Member]
    dead: list[int]


class BackupsFilled(msgspec.Struct, frozen=True, tag=True):
    """A leader reports that its company's new backups are complete.  Answer: `Finished`."""

    company: int
    term: int


class TakeRank(msgspec.Struct, frozen=True, tag=True):
    """A worker has attached and needs a rank.  `rank` is the one that its launcher chose, or None."""

    rank: int | None
    #: True if the worker is a forked child, whose parent holds the rank.
    forked: bool = False


class RankTaken(msgspec.Struct, frozen=True, tag=True):
    """The worker's rank, and the number of ranks."""

    rank: int
    size: int
    #: True if the worker has only inherited its rank, like a child of the process that holds it.
    shares_rank: bool = False


class ReleaseRank(msgspec.Struct, frozen=True, tag=True):
    """The worker's program has ended.  The worker is still attached, but its rank now counts as missing."""

    #: True if the program ended normally.
    finished: bool = False


class RankDied(msgspec.Struct, frozen=True, tag=True):
    """The launcher has seen a rank die, possibly before it attached."""

    rank: Annotated[int, msgspec.Meta(ge=0)]
    node: Annotated[int, msgspec.Meta(ge=0, lt=MAX_NODES)]
    #: True if the rank has ended normally instead.
    finished: bool = False


class ReserveRank(msgspec.Struct, frozen=True, tag=True):
    """The worker has left, but its script may start another program.  Keep its rank for that program."""

    rank: Annotated[int, msgspec.Meta(ge=0)]


class HostReport(msgspec.Struct, frozen=True, tag=True):
    """A host has reached a stage of its job.  The answer follows when the other hosts have reached it."""

    stage: Literal["joined", "launched", "lingering", "exited"]
    #: With "joined" and "launched": the number of ranks on the host.
    local_size: Annotated[int, msgspec.Meta(ge=0)] = 0
    #: With "lingering": the ranks whose scripts may start another program.  With "launched": the ranks that
    #: are running or have attached.
    ranks: tuple[int, ...] = ()


class WorkerGone(msgspec.Struct, frozen=True, tag=True):
    """A worker of the requesting node has exited, so destroy the regions that it was filling."""

    worker: int
    #: True if its program ended normally.
    finished: bool = False


class Ranks(msgspec.Struct, frozen=True):
    """The ranks whose processes have exited.  Job-wide barriers stay broken while any is missing."""

    #: Rank -> the node on which it ran.
    missing: dict[int, int]


class KnownRegion(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """A region that every node has added."""

    region: RegionInfo
    created: bool
    #: See `control.Opened`.
    is_unfilled: bool = False


class FoundSync(msgspec.Struct, frozen=True, tag=True):
    """A synchronization object that its home has created."""

    object: SyncObject


class Finished(msgspec.Struct, frozen=True, tag=True):
    """The request was carried out."""


class PageTableQuestion(msgspec.Struct, frozen=True):
    """A range of pages of a region."""

    region: int
    page: int
    count: int


class PageTablePart(msgspec.Struct, frozen=True):
    """One row of the page table for each page; empty if the node does not have the region."""

    rows: bytes


Question = (
    CreateRegion | OpenRegion | RegionReady | DestroyRegion | OpenSync | TakeRank | WorkerGone | ListRegions
    | CountWorkers | LocateNode | mapped_leases.CoordinatorRequest | OpenHeap | FindHeap | DestroyHeap
    | ReleaseRank | RankDied | BackupsFilled | CoordinatorAction | CancelDrain | ListInventory
    | ReserveRank | HostReport | CloseSync | DestroySync | AwaitAddresses | FindUnguarded
)  # fmt: skip
Reply = (
    KnownRegion | FoundSync | RegionList | FoundHeap | RankTaken | WorkerCount | NodeAddress
    | Finished | Failed | Inventory | RegionsRetired | mapped_leases.CoordinatorReply
)  # fmt: skip


class WorkerQuestion(msgspec.Struct, frozen=True, omit_defaults=True):
    """A question to the coordinator."""

    #: Number of the worker that is asking, or -1 for the node itself.
    worker: int
    body: Question
    #: Only with etcd: identifies a repeated question, and lists those answered since the previous question.
    number: int = 0
    received: tuple[int, ...] = ()


class CoordinatorAnswer(msgspec.Struct, frozen=True):
    """The coordinator's answer to a `WorkerQuestion`."""

    body: Reply


encode = msgspec.msgpack.Encoder().encode
#: The type of each kind's payload, or None if it has no payload.
PAYLOADS: dict[int, object] = {
    **dict.fromkeys(MetaKind),
    MetaKind.JOIN: Join,
    MetaKind.WELCOME: Welcome,
    MetaKind.MEMBERS: Members,
    MetaKind.ASK: WorkerQuestion,
    MetaKind.REPLY: CoordinatorAnswer,
    MetaKind.REGION_ADD: RegionInfo,
    MetaKind.PACKED_DROP: RetiredRegion,
    MetaKind.SYNC_ADD: SyncObject,
    MetaKind.RANKS: Ranks,
    MetaKind.STATUS: NodeStatus,
    MetaKind.ASK_PAGES: PageTableQuestion,
    MetaKind.PAGES: PageTablePart,
    MetaKind.ASK_OBSERVATION: ObservationQuestion,
    MetaKind.OBSERVATION: ObservationPart,
    MetaKind.ASK_ACTION: NodeAction,
    MetaKind.ACTION: Administered | Failed,
    MetaKind.MEMORY_SOURCE: MemorySource,
    MetaKind.ASK_HEAP: PoolRequest,
    MetaKind.HEAP: PoolReply,
    MetaKind.ASK_FILE: FileQuestion,
    MetaKind.FILE: FileAnswer,
    MetaKind.CHANGES: MemberChanges,
    MetaKind.HINT: SharingHint,
    MetaKind.UPDATE_PROFILE: ProfileUpdate,
    MetaKind.PROFILE: ProfileText,
    MetaKind.ASK_RECORDING: RecordingQuestion,
    MetaKind.RECORDING: RecordingAnswer,
    MetaKind.ASK_ROWS: RowRequest,
    MetaKind.ROWS: RowAnswer,
    MetaKind.ASK_BLOCKER: PageTableQuestion,
    MetaKind.BLOCKER: int,
    MetaKind.CHECK: ChangeBatch,
    MetaKind.ASK_RACES: RaceQuestion,
    MetaKind.RACES: RaceReport,
}
#: Maximum payload of each kind in bytes.  JOIN comes from nodes that are not members yet, so its limit is
#: low.
PAYLOAD_LIMITS: dict[int, int] = {
    kind: MAX_JOIN_BYTES if kind == MetaKind.JOIN else 0 if payload is None else MAX_METADATA_BYTES
    for kind, payload in PAYLOADS.items()
}


@functools.cache
def _decoder(kind: int) -> msgspec.msgpack.Decoder[object] | None:
    """Build each decoder on first use, because most managers need few of them."""
    payload = PAYLOADS.get(kind)
    return None if payload is None else msgspec.msgpack.Decoder(payload)


type WithData = RowRequest | RowAnswer


def encode_before_data(body: WithData) -> bytes:
    """Return the start of a payload, up to the contents of its last field, `data`."""
    with_nil = encode(msgspec.structs.replace(body, data=None))
    return with_nil[:-1] + b"\xc6" + len(body.data).to_bytes(4)  # MessagePack's "bin 32"


def decode(kind: int, payload: memoryview) -> object:
    """Return the body of a metadata message, or None if the kind has no payload.

    Raises
    ------
    msgspec.MsgspecError
        The payload does not match the type for this kind of message.
    """
    decoder = _decoder(kind)
    return None if decoder is None else decode_with(decoder, payload)
