"""The dashboard's JSON documents.  Their docstrings appear in the OpenAPI description."""

from typing import Annotated, Literal

import msgspec

from dsm.profiling.model import Summary
from dsm.protocol.wire.monitoring.observation import MAX_CELLS, Index
from dsm.protocol.wire.monitoring.status import LeaseStatus, ObjectPoolInfo, ObjectTypeInfo, WorkerStatus

ClusterState = Literal["waiting", "running", "degraded", "unreachable", "ended"]


class PeerView(msgspec.Struct):
    """A node.  Times are Unix times at which the dashboard heard from it, and rates are per second."""

    node: int
    state: Literal["alive", "draining", "silent", "dead", "left"]
    address: str = ""
    pid: int = 0
    is_leader: bool = False
    first_seen: float | None = None
    last_seen: float | None = None
    memory_bytes: int = 0
    counters: dict[str, int] = {}
    rates: dict[str, float] = {}
    latency_ns_log2: list[int] = []
    workers: tuple[WorkerStatus, ...] = ()
    memory_limit_bytes: int | None = None
    host: str = ""


class CompanyView(msgspec.Struct):
    """A leader and its backups.  Nodes in `filling` do not have a complete copy yet."""

    company: int
    state: str
    term: int
    leader: int | None
    backups: tuple[int, ...]
    filling: tuple[int, ...]


class RegionView(msgspec.Struct):
    """An array or another region.  `memory_bytes` includes the copies on all nodes, but no backups."""

    region: int
    name: str | None
    use: str
    heap: str | None
    shape: tuple[int, ...] | None
    nbytes: int
    pages: int
    page_size: int
    consistency: str
    replicas: int
    memory_bytes: int
    writer: int | None = None
    #: Which fast paths are off, and why.
    slow_paths: list[str] = []
    #: For an array without a name: the line that created it.
    created_at: str = ""


class PartyView(msgspec.Struct):
    """A thread that has held an object, or has waited for it, for `since_s` seconds."""

    node: int
    rank: int | None
    since_s: float


class LockView(msgspec.Struct):
    """A lock or another synchronization object.  `damaged` means a dead owner or a broken barrier."""

    name: str
    kind: str
    home: int
    value: int
    damaged: bool
    holders: list[PartyView]
    waiters: list[PartyView]


class HeapView(msgspec.Struct):
    """A heap, summed over all nodes."""

    name: str
    kind: str
    managed_bytes: int = 0
    used_bytes: int = 0
    blocks: int = 0
    allocations: int = 0
    frees: int = 0


class SourceLine(msgspec.Struct):
    """A line that faults on a page.  `text` is empty unless the file is on the dashboard's host."""

    file: str
    line: int
    text: str
    write: bool
    nodes: list[int]


class BouncingPage(msgspec.Struct):
    """A page that several nodes keep requesting.  One fault can request many pages, and counts for each."""

    region: int
    page: int
    nodes: list[int]
    faults_per_s: float
    lines: list[SourceLine]


class ClusterEvent(msgspec.Struct):
    """A change of members or leaders, with the Unix time at which the dashboard saw it."""

    time: float
    text: str


class ClusterOverview(msgspec.Struct):
    """A cluster at the Unix time `time`.  `term` is its epoch, and `leader` is its coordinator.

    `profile` covers about the last 10 s.  It is null until two updates have seen a running rank.
    """

    state: ClusterState = "waiting"
    cluster: str = ""
    time: float = 0.0
    interval_s: float = 1.0
    uptime_s: float = 0.0
    term: int = 0
    leader: int | None = None
    replicas: int = 0
    peers: list[PeerView] = []
    companies: list[CompanyView] = []
    regions: list[RegionView] = []
    locks: list[LockView] = []
    bouncing: list[BouncingPage] = []
    heaps: list[HeapView] = []
    leases: list[LeaseStatus] = []
    pools: list[ObjectPoolInfo] = []
    types: list[ObjectTypeInfo] = []
    events: list[ClusterEvent] = []
    diagnosis: list[str] = []
    left_out: int = 0
    profile: Summary | None = None
    #: The name of rank 0's script and, for a serial script, the line or the parallel call that it runs.
    program: str = ""
    position: str = ""
    #: Once the state is "ended": a sentence about the cause, if that is known.
    outcome: str = ""
    has_failed: bool = False


class MapQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The owners of `count` pages (default: all from `page` on), in at most `cells` cells."""

    region: Index
    page: Index = 0
    count: Annotated[int, msgspec.Meta(ge=1)] = 1 << 48
    cells: Annotated[int, msgspec.Meta(ge=1, le=MAX_CELLS)] = 1024


class PageMap(msgspec.Struct):
    """Each cell covers `step` pages and shows one of them.  Owner -1 means none or unknown, -2 means lost."""

    region: int
    page: int
    count: int
    step: int
    owners: list[int]
    copies: list[int]


class PageTableQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The rows of `node.page_table()` for a range of pages: one for each page and node."""

    region: Index
    page: Index = 0
    count: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 64


class HttpMessage(msgspec.Struct):
    """The result of an administrative request, or the reason why a request failed."""

    message: str
