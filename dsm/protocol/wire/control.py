"""Control messages between a worker and the manager of its node, and between managers.

They attach workers, create and find regions and synchronization objects, and collect statistics.  Page faults
and synchronization use shared memory instead.  Bodies are encoded as MessagePack, and decoded only into these
types.

On the local socket, a request is one SOCK_SEQPACKET datagram, `Call`.  The answer is one datagram, `Answer`,
with the same number.  It carries the file descriptors that the request's docstring lists in brackets.
"""

from typing import Annotated

import msgspec

from dsm.base.types import HeapRecord, RegionInfo, RegionOptions, SyncObject
from dsm.protocol.wire.files import AskAboutFile, FileAnswer
from dsm.protocol.wire.memory import heaps, mapped_leases
from dsm.protocol.wire.monitoring.administration import Administer, Administered
from dsm.protocol.wire.monitoring.observation import AwaitEnd, Ended, Observe
from dsm.protocol.wire.monitoring.profile import (
    EndProfile,
    Position,
    ProfileSection,
    ProfileText,
    StartProfile,
)
from dsm.protocol.wire.monitoring.status import SilentNode
from dsm.protocol.wire.races import AccessBatch, ObjectMembers, RaceReport, ReportRaces

MAX_PROGRAM_LENGTH = 100


class Attach(msgspec.Struct, frozen=True, tag=True):
    """First message of a worker.

    Answer: `Attached` with [node control block, worker control block, doorbell, nudge, pidfd].

    The pidfd refers to the manager, whose process id is meaningless in another PID namespace.
    """

    pid: int
    #: Rank from the launcher, or None to get the lowest free rank.
    rank: int | None = None
    #: True for a worker that does not hold its rank, such as a child of fork.
    forked: bool = False
    #: The name of the script.
    program: Annotated[str, msgspec.Meta(max_length=MAX_PROGRAM_LENGTH)] = ""


class Leave(msgspec.Struct, frozen=True, tag=True):
    """The worker is about to exit.

    If its connection ends without this message, it counts as dead.  No answer.
    """


class Retire(msgspec.Struct, frozen=True, tag=True):
    """The worker's program has ended.  Release its rank but keep its memory.  Answer: `Done`."""

    #: True to also leave all synchronization objects, as if the process had exited.
    unlock: bool


class Linger(msgspec.Struct, frozen=True, tag=True):
    """Ask for a socket on which this rank waits for the others when it exits.  Answer: `Done`."""


class Attached(msgspec.Struct, frozen=True, tag=True):
    """The identity of the worker and of its cluster."""

    node: int
    #: Number of this worker among its node's workers.
    worker: int
    rank: int
    #: Number of ranks in the job or, without a launcher, of workers attached so far.
    size: int
    manager_pid: int
    cluster: str
    #: True when `dsm run` (or another launcher) fixed the number of ranks.
    launched: bool
    #: Distinguishes a worker from a remote client at the store.
    store_key: bytes = b""
    #: Whether the node may need TLS.  Workers then never connect to another node themselves.
    tls: bool = False
    #: True if the worker has only inherited its rank, like a child of the process that holds it.
    shares_rank: bool = False
    #: True if `dsm run` prints the result of the race check.
    launcher_reports_races: bool = False


class FindAncestor(msgspec.Struct, frozen=True, tag=True):
    """Find a worker among the sender's ancestors; allowed before `Attach`.  Answer: `Ancestor` or `Done`."""


class Ancestor(msgspec.Struct, frozen=True, tag=True):
    """The sender is a descendant of one of this node's workers."""

    #: That worker's rank; None without a launcher.
    rank: int | None


class CreateRegion(msgspec.Struct, frozen=True, tag=True):
    """Create a region, or find the existing one of that name.  Answer: `Opened` with [frames, wanted,
    applied].

    With ``ready=False``, workers that open the region wait until its creator sends `RegionReady` or dies.
    The exception is `OpenRegion.is_helper`.
    """

    options: RegionOptions
    ready: bool = True
    #: Where a new region must start; 0 for anywhere.
    address: int = 0


class OpenRegion(msgspec.Struct, frozen=True, tag=True):
    """Find a region by name or number.  Answer: `Opened` with [frames, wanted, applied]."""

    key: str | int
    #: How long to wait for a region of that name to be created and filled, before failing with UNKNOWN_NAME;
    #: None: no limit.  With 0, the request waits only for a region that is already being filled.
    timeout_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] | None = 0.0
    #: True if the sender helps to fill the region, and has its number from the creator.  It does not wait.
    is_helper: bool = False


class Opened(msgspec.Struct, frozen=True, tag=True):
    """The region.  A spill file, if it has one, follows the other descriptors.

    No descriptors are sent if the worker already has the region open.
    """

    region: RegionInfo
    created: bool
    #: For a packed region: the arena, to which the descriptors belong.
    arena: RegionInfo | None = None
    #: True if the creator must write the region's `fill` itself, and then send `RegionReady`.
    is_unfilled: bool = False


class RegionReady(msgspec.Struct, frozen=True, tag=True):
    """The creator has written the initial contents of the region.  Answer: `Done`."""

    region: int
    #: See `RegionInfo`.
    arena: int = 0


class CloseRegion(msgspec.Struct, frozen=True, tag=True):
    """This worker has unmapped the region.  Answer: `Done`."""

    region: int


class RegisterFrames(msgspec.Struct, frozen=True, tag=True):
    """Keep a pinned region's frames in place until this worker undoes that or leaves.  Answer: `Done`."""

    region: int


class DeregisterFrames(msgspec.Struct, frozen=True, tag=True):
    """Undo this worker's `RegisterFrames`, if there was one.  Answer: `Done`."""

    region: int


class DestroyRegion(msgspec.Struct, frozen=True, tag=True):
    """Destroy a region on all nodes.  Answer: `Done`, once no worker can access its pages."""

    key: str | int
    #: True to fail with NOT_PERMITTED if the region has a writer.
    unless_protected: bool = False


#: Maximum number of regions in each of the next four messages.
MAX_LISTED_NUMBERS = 4096


class AwaitRetired(msgspec.Struct, frozen=True, tag=True):
    """Wait until a region that this worker may have views of is destroyed.  Answer: `RegionsRetired`.

    If an earlier request of this type is still waiting, it gets an empty answer.
    """

    #: Regions from earlier answers of which the worker no longer has any view.
    unreachable: list[int]


class RegionsRetired(msgspec.Struct, frozen=True, tag=True):
    """These regions were destroyed."""

    regions: list[int]


class InheritViews(msgspec.Struct, frozen=True, tag=True):
    """This worker has views from its parent or from an earlier attachment.  Answer: `Done`."""

    #: An arena stands for all of its packed regions.  An empty list ends a series of these requests.
    regions: list[int]


class FindUnguarded(msgspec.Struct, frozen=True, tag=True):
    """Find the packed regions whose bins may be reused under this worker's views.  Answer: `RegionsRetired`.

    The coordinator lists the destroyed ones.  The node removes those that it has yet to vacate.
    """

    regions: list[int]


class KeepViews(msgspec.Struct, frozen=True, tag=True):
    """This worker is closing its node, but its process and its views remain.  Answer: `Done`."""


class AwaitAddresses(msgspec.Struct, frozen=True, tag=True):
    """Wait briefly if destroyed regions may have the addresses that a new one needs.  Answer: `Done`."""

    nbytes: int


class ListRegions(msgspec.Struct, frozen=True, tag=True):
    """List named regions with numbers above `after`.  Answer: `RegionList`."""

    after: int = 0


class RegionList(msgspec.Struct, frozen=True, tag=True):
    """Named regions that are ready, in the order of their creation."""

    regions: list[RegionInfo]
    #: True if there are more regions, which did not fit into this answer.
    more: bool = False


class ListInventory(msgspec.Struct, frozen=True, tag=True):
    """List the regions, heaps and atomics with numbers above these.  Answer: `Inventory`."""

    region: int
    heap: int
    atomic: int


class Inventory(msgspec.Struct, frozen=True, tag=True):
    """Regions that have a name or a heap, heaps and atomics, each in the order of their creation."""

    regions: list[RegionInfo]
    heaps: list[HeapRecord]
    atomics: list[SyncObject]
    #: True if there are more, which did not fit into this answer.
    more: bool = False


class OpenSync(msgspec.Struct, frozen=True, tag=True):
    """Create or find a synchronization object.  Answer: `SyncOpened`."""

    kind: str
    name: str
    #: See `SyncObject`.
    value: int = 0
    bounded: bool = False
    #: Unless this is 0, the request fails with CLOSED if the object with this number has been destroyed.
    number: int = 0


class SyncOpened(msgspec.Struct, frozen=True, tag=True):
    """The requested object, which its home has already created."""

    object: SyncObject
    #: The object's counter in the node control block, which changes before the object is destroyed.
    destructions: int = 0
    #: The offset of a barrier's round buffer (values.h); None if it needs none, or the node has no room.
    round_buffer: int | None = None


class CloseSync(msgspec.Struct, frozen=True, tag=True):
    """Undo one `OpenSync` for each of these transient objects; from a node, undo all.  Answer: `Done`."""

    numbers: list[int]


class DestroySync(msgspec.Struct, frozen=True, tag=True):
    """Destroy an atomic, an event or a semaphore.  Answer: `Done`, once its name is free."""

    number: int


class ListNodes(msgspec.Struct, frozen=True, tag=True):
    """Answer: `NodeList`."""


class OpenStore(msgspec.Struct, frozen=True, tag=True):
    """Answer: `StoreRoute`."""

    #: True in a lease server.  If it gets a socket, it sends its client's socket through that one.
    for_client: bool


class StoreRoute(msgspec.Struct, frozen=True, tag=True):
    """The coordinator's address and the store's key.  Workers on the first node get a socket instead.

    With TLS, the answer also has a socket, which the manager has connected to that address.
    """

    address: str = ""
    key: bytes = b""
    #: With replicas: the worker's node, for `dsm.services.protocol.wire.store.framing.ServedBy`.
    gateway: int | None = None


class LocateNode(msgspec.Struct, frozen=True, tag=True):
    """Answer: `NodeAddress`."""

    node: int


class NodeAddress(msgspec.Struct, frozen=True, tag=True):
    """The address at which a node accepts connections; empty if the node is not alive."""

    address: str


#: The length of the random token that identifies a channel.
CHANNEL_TOKEN_BYTES = 16


class OpenChannel(msgspec.Struct, frozen=True, tag=True):
    """Connect to this node or one with a lower number.  Answer: `Done` with [socket].

    The worker sends a token through the socket, and gets one byte once `ClaimChannel` can succeed there.
    """

    node: int


class ClaimChannel(msgspec.Struct, frozen=True, tag=True):
    """Take the other end of a channel.  Answer: `Done` with [socket]."""

    token: bytes


class CountWorkers(msgspec.Struct, frozen=True, tag=True):
    """Answer: `WorkerCount`."""


class WorkerCount(msgspec.Struct, frozen=True, tag=True):
    """Number of workers that are attached to the nodes of the cluster."""

    workers: int
    #: Ranks whose process or node has died.
    dead: tuple[int, ...] = ()


class NodeList(msgspec.Struct, frozen=True, tag=True):
    """Numbers of the live nodes, in ascending order."""

    nodes: list[int]


class GetStatistics(msgspec.Struct, frozen=True, tag=True):
    """Answer: `NodeCounters` of this node."""


class NodeCounters(msgspec.Struct, frozen=True, tag=True):
    """Counters of a node by name, summed over all its workers, including those that have exited."""

    values: dict[str, int]
    #: Number of faults by latency: entry k counts those that took 2^k to 2^(k+1) nanoseconds.
    latency_ns_log2: list[int]


class GetStatus(msgspec.Struct, frozen=True, tag=True):
    """Collect the cluster's status; allowed before `Attach`.  Answer: `StatusReply` with [description]."""

    #: True to describe only the manager's own node, without contacting the others.
    is_local: bool = False


class StatusReply(msgspec.Struct, frozen=True, tag=True):
    """The memory file contains a `ClusterStatus` or an `Observation`, as `nbytes` bytes of MessagePack."""

    nbytes: int


class GetPages(msgspec.Struct, frozen=True, tag=True):
    """Collect page table rows; allowed before `Attach`.  Answer: `PageTableRows` with [rows].

    ``count=0`` returns only the description of the region, without asking other nodes.
    """

    #: Name or number of the region.
    key: str | int
    page: int
    count: int
    #: Nodes to ask; None for all live ones.
    nodes: tuple[int, ...] | None = None


class PageTableRows(msgspec.Struct, frozen=True, tag=True):
    """The memory file contains `count` rows of `dsm.protocol.coherence.page_table.rows` for each of `nodes`.

    `page` and `count` are copied from the request.
    """

    region: int
    name: str | None
    address: int
    page_size: int
    #: Number of pages in the region, and its consistency model.
    pages: int
    consistency: str
    page: int
    count: int
    #: Nodes that answered, in ascending order.  With ``count=0``, the nodes that would be asked.
    nodes: tuple[int, ...]
    #: Nodes that did not answer or are not live.
    silent: tuple[SilentNode, ...] = ()


class Done(msgspec.Struct, frozen=True, tag=True):
    """The request was carried out."""


class Failed(msgspec.Struct, frozen=True, tag=True):
    """The request was refused; `status` is a `dsm.errors.Status`."""

    status: int
    message: str


class NodeWarning(msgspec.Struct, frozen=True, tag=True):
    """A line for the worker's standard error.  Under srun, for example, the manager's own is not visible."""

    text: str
    #: Of the shared memory that it is about, if any.
    address: int = 0


Request = (
    Attach | Leave | CreateRegion | OpenRegion | RegionReady | CloseRegion | DestroyRegion | ListRegions
    | OpenSync | ListNodes | CountWorkers | GetStatistics | GetStatus | GetPages | FindAncestor | OpenStore
    | LocateNode | Retire | ListInventory | mapped_leases.Request | heaps.WorkerRequest
    | Observe | Administer | AskAboutFile | Linger | OpenChannel | ClaimChannel | CloseSync | DestroySync
    | AwaitRetired | InheritViews | FindUnguarded | KeepViews | AwaitAddresses
    | RegisterFrames | DeregisterFrames
    | StartProfile | ProfileSection | EndProfile | Position | AwaitEnd
    | ReportRaces | AccessBatch | ObjectMembers
)  # fmt: skip
Reply = (
    Attached | Opened | RegionList | SyncOpened | NodeList | WorkerCount | NodeCounters | StatusReply
    | PageTableRows | Ancestor | StoreRoute | Done | Failed | NodeAddress | Inventory | ProfileText | Ended
    | mapped_leases.Reply | heaps.WorkerReply | Administered | FileAnswer | NodeWarning | RegionsRetired
    | RaceReport
)  # fmt: skip


class Call(msgspec.Struct, frozen=True):
    """A request from a worker.  Its `number` is unique among the calls in flight."""

    number: int
    body: Request


class Answer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The manager's answer to the call with this number, or a `NodeWarning` with the number 0."""

    number: int
    body: Reply
    #: Why the answer's descriptors are missing.  The request has taken effect, so the worker must undo it.
    withheld: str = ""


encode = msgspec.msgpack.Encoder().encode
_answer_decoder = msgspec.msgpack.Decoder(Answer)


def decode_with[T](decoder: msgspec.msgpack.Decoder[T], data: bytes | memoryview) -> T:
    """Decode a message.  Raises `msgspec.MsgspecError`, and nothing else, if it is malformed."""
    try:
        return decoder.decode(data)
    except (UnicodeDecodeError, RecursionError) as error:  # invalid UTF-8, or nested too deeply
        raise msgspec.DecodeError(str(error)) from None


def decode_call(data: bytes) -> Call:
    """Decode a request.  Raises `msgspec.MsgspecError` if it is malformed."""
    return decode_with(msgspec.msgpack.Decoder(Call), data)  # building it at import would delay workers


def number_of(data: bytes) -> int | None:
    """Return the number of a request that `decode_call` refused, or None if it has no number."""
    try:
        number = msgspec.msgpack.decode(data)["number"]
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError, LookupError, TypeError:
        return None
    return number if isinstance(number, int) else None


def decode_answer(data: bytes) -> Answer:
    """Decode an answer.  Raises `msgspec.MsgspecError` if it is malformed."""
    return decode_with(_answer_decoder, data)
