"""The dashboard's questions to all nodes, and their answers.  No answer grows with the size of an array."""

from typing import Annotated

import msgspec

from dsm.base.types import HeapRecord, RegionInfo
from dsm.protocol.wire.memory.heaps import PoolCount
from dsm.protocol.wire.monitoring.profile import Recording
from dsm.protocol.wire.monitoring.status import NodeStatus, SilentNode

#: Maximum number of cells in a page map, and of pages whose faults one question can count.
MAX_CELLS = 4096
MAX_TRACKED = 64

Index = Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


class ActivityQuestion(msgspec.Struct, frozen=True, tag=True):
    """Ask for `NodeActivity`.  The node's workers then sample their faults for a while."""

    #: The pages whose faults to count, as (region, page).
    tracked: Annotated[tuple[tuple[Index, Index], ...], msgspec.Meta(max_length=MAX_TRACKED)] = ()


class FaultSample(msgspec.Struct, frozen=True):
    """A page fault and the source line that caused it.  `file` is empty if the line is unknown."""

    region: int
    page: int
    write: bool
    file: str
    line: int


class NodeActivity(msgspec.Struct, frozen=True, tag=True):
    """The status and the counters of one node."""

    #: Without the counts of pages, which take too long.
    status: NodeStatus
    coordinator: int
    #: As in `NodeCounters`.
    counters: dict[str, int]
    latency_ns_log2: list[int]
    #: Region -> bytes of memory that its pages occupy on this node.
    resident: dict[int, int]
    heaps: list[tuple[HeapRecord, PoolCount]]
    #: A sample of the faults since the previous question.
    samples: list[FaultSample]
    #: This node's faults so far on each tracked page.
    faults: list[int]
    #: Since the first question, without timelines and single waits.
    recording: Recording
    #: Processor time that this answer took.
    cost_s: float


class MapQuestion(msgspec.Struct, frozen=True, tag=True):
    """Ask for `MapPart`.  The pages are divided into cells of `step` pages; one page represents each cell."""

    region: Index
    page: Index
    step: Annotated[int, msgspec.Meta(ge=1, le=1 << 48)]
    cells: Annotated[int, msgspec.Meta(ge=1, le=MAX_CELLS)]


class MapPart(msgspec.Struct, frozen=True, tag=True):
    """One value for each cell; empty if the region does not exist."""

    #: Little-endian u16: 1 + the owner, at least 16384 for a lost page, or 0 if no owner is known.
    owners: bytes = b""
    #: A byte: 1 if this node has the page.
    present: bytes = b""


ObservationQuestion = ActivityQuestion | MapQuestion
ObservationPart = NodeActivity | MapPart


class Observe(msgspec.Struct, frozen=True, tag=True):
    """Ask all nodes; allowed before `Attach`.  Answer: `StatusReply` with [`Observation`]."""

    question: ObservationQuestion


class Observation(msgspec.Struct, frozen=True):
    """The answers by node."""

    cluster: str
    parts: dict[int, ObservationPart]
    silent: tuple[SilentNode, ...]
    #: Only for an `ActivityQuestion`.
    regions: list[RegionInfo]


class AwaitEnd(msgspec.Struct, frozen=True, tag=True):
    """Wait until this manager shuts down.  Answer: `Ended`."""


class Ended(msgspec.Struct, frozen=True, tag=True):
    """Some of the node's ranks that have not exited normally."""

    #: Those that have raised an exception or were killed, each with the host's monotonic time.
    failures: dict[int, float]
    running: list[int]
