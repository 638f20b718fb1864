"""A node's recording of its workers' waits.  Its size does not depend on the length of the job.

Durations are in seconds, and times are Unix times by the clock of the node's host.
"""

from typing import Literal, get_args

import msgspec

from dsm.base.fast_paths import Obstacle

Activity = Literal["computing", "pages", "barriers", "objects", "memory", "checkpoints", "idle"]
ACTIVITIES: tuple[Activity, ...] = get_args(Activity)
#: What a thread was doing, in the order of `enum dsm_wait_kind`.  Only a manager can tell the last two.
WaitKind = Literal[
    "computing", "access", "transfer", "barrier", "collective", "lock", "signal", "call", "checkpoint",
    "file", "eviction", "idle",
]  # fmt: skip
WAIT_KINDS: tuple[WaitKind, ...] = get_args(WaitKind)
ACTIVITY_OF: dict[WaitKind, Activity] = {
    "computing": "computing",
    "access": "pages",
    "transfer": "pages",
    "barrier": "barriers",
    "collective": "barriers",
    "lock": "objects",
    "signal": "objects",
    "call": "objects",
    "checkpoint": "checkpoints",
    "file": "checkpoints",
    "eviction": "memory",
    "idle": "idle",
}
#: An array's pages are divided into at most this many equal cells.
USAGE_CELLS = 1024
#: The key of a sample has its region or barrier above this many bits for the page or round.
KEY_BITS = 36


class Site(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A source line, a kind of wait, and its array or object.  Unknown parts are empty."""

    file: str
    line: int
    kind: WaitKind
    target: str


class SampledPage(msgspec.Struct, frozen=True, array_like=True):
    """One rank's faults on a page at one site."""

    key: int
    seconds: float
    faults: int
    writes: int
    #: The lowest and the highest offset at which a write faulted, and how many did at the lowest.
    first_written: int
    last_written: int = 0
    first_writes: int = 0
    #: The lowest offset at which a read faulted.
    first_read: int = 0


class SampledRound(msgspec.Struct, frozen=True, array_like=True):
    """One rank's part in a round of a barrier."""

    key: int
    seconds: float
    #: How long the rank had waited elsewhere since its previous barrier, and mostly at which site.
    blocked_s: float
    blocker: int | None


class SiteTotal(msgspec.Struct, omit_defaults=True):
    """The waits of one rank at one site.  Only the costliest sites have samples."""

    #: Like all numbers of sites, an index into `Recording.sites`.
    site: int
    rank: int
    seconds: float
    count: int
    #: The parts of `seconds` for writes, and for fancy indices.
    write_s: float = 0.0
    indexed_s: float = 0.0
    #: The parts for faults that continued no scan, for those of them that went to a lower page, and for
    #: pages that kept moving: a few hot ones, or those of a plan.
    jump_s: float = 0.0
    backward_s: float = 0.0
    hot_s: float = 0.0
    #: The pages and rows that the node received or sent for these waits.
    moved_bytes: int = 0
    #: The length of the period in which the site waited, or 0 if it is unknown.
    active_s: float = 0.0
    pages: list[SampledPage] = []
    rounds: list[SampledRound] = []


class RankRecording(msgspec.Struct, omit_defaults=True):
    """The processes of one rank on one node.  Rank -1 stands for those beyond the limit of ranks."""

    rank: int
    #: For how long they were recorded, added up, and how much of that they waited for a processor.
    seconds: float = 0.0
    runnable_s: float = 0.0
    step: int | None = None
    #: The site and the round of a barrier that the rank has reached, but not passed.
    unfinished: tuple[int, SampledRound] | None = None
    #: For each bin, a byte for each of `ACTIVITIES`: its share of the bin, in 255ths.
    timeline: bytes = b""
    #: When its first process attached.
    began: float = 0.0
    #: The name of its script.
    program: str = ""


class SerialLine(msgspec.Struct, frozen=True, array_like=True):
    """A line that rank 0 of a serial script has run outside parallel calls.  A prompt has no file."""

    file: str
    line: int
    text: str
    seconds: float


class ArrayRecording(msgspec.Struct):
    """The parts of an array that a node's workers have mapped or indexed."""

    #: As in `Site.target`.
    name: str
    shape: tuple[int, ...] | None
    nbytes: int
    pages: int
    consistency: str
    #: False for a heap or an arena, whose cells mix several regions or arrays.
    is_array: bool = True
    order: str = "C"
    page_size: int = 4096
    has_aligned_rows: bool = False
    #: A bit for each cell, the lowest first.
    read: bytes = b""
    written: bytes = b""
    #: Without the neighbouring pages that faults have mapped.
    write_faults: bytes = b""
    #: The time and the site of the first write, and the cells that this site has written.
    written_at: float | None = None
    initializer: int | None = None
    initialized: bytes = b""
    #: Why fast paths were off while workers waited for pages.
    obstacles: tuple[Obstacle, ...] = ()
    #: The bytes of all sites, and the diffs that the node received.
    moved_bytes: int = 0


class Recording(msgspec.Struct, frozen=True):
    """Everything that one node has recorded between two times."""

    node: int
    host: str
    began: float
    ended: float
    ranks: list[RankRecording] = []
    sites: list[Site] = []
    #: The source text of each site.
    texts: list[str] = []
    totals: list[SiteTotal] = []
    arrays: list[ArrayRecording] = []
    #: The length of a bin in the timelines, which start at `began`.
    bin_s: float = 1.0
    #: The longest waits: site, rank, seconds after `began`, and duration.
    waits: list[tuple[int, int, float, float]] = []
    #: True if the cluster has no other node.
    is_alone: bool = False
    #: True if it covers only the blocks of `Node.profile`.
    has_sections: bool = False
    serial: list[SerialLine] = []


class Position(msgspec.Struct, frozen=True, tag=True):
    """Rank 0 of a serial script reports its line once or twice a second.  Answer: `Done`."""

    file: str
    line: int
    #: False during a parallel call.
    is_serial: bool
    #: Since the last message.
    serial: list[SerialLine]
    #: Regions that hold another array now, each with the line that created it.
    reused: list[tuple[int, str]]


class StartProfile(msgspec.Struct, frozen=True, tag=True):
    """Record this worker's node until its job ends.  Answer: `Done`."""

    #: An absolute path.
    directory: bytes
    #: True if only `dsm run` may end the profile, so that it can print the summary after all other output.
    awaits_launcher: bool


class ProfileSection(msgspec.Struct, frozen=True, tag=True):
    """A worker enters or leaves a block of `Node.profile`.  Answer: `Done`."""

    is_inside: bool


class EndProfile(msgspec.Struct, frozen=True, tag=True):
    """A worker is about to exit or, without `Attach`, a launcher's job has ended.  Answer: `ProfileText`."""

    #: True if the other workers will probably be killed, or outlive the job.
    ends_job: bool = False


class ProfileText(msgspec.Struct, frozen=True, tag=True):
    """The summary for the receiver to print; empty if the job continues."""

    text: str = ""


class ProfileUpdate(msgspec.Struct, frozen=True):
    """A node's recording so far, for the coordinator."""

    node: int
    #: By the node's monotonic clock.  An update can overtake an answer that waits for other nodes' answers.
    time_ns: int
    options: StartProfile
    #: The encoded `Recording`.  Only the last one is ever decoded.
    recording: bytes
    #: How many ranks have attached to the node, and whether one of its workers is still running.
    ranks: int
    is_active: bool
    #: The request of the worker that waits for the answer.  Without one, the coordinator prints any summary.
    request: EndProfile | None


class RecordingQuestion(msgspec.Struct, frozen=True):
    """Ask for a `ProfileUpdate`.  After the last one, an idle node discards its recording."""

    is_last: bool


class RecordingAnswer(msgspec.Struct, frozen=True):
    """`update` is None if no worker of the node is being profiled."""

    update: ProfileUpdate | None
