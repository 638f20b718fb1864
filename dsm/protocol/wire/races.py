"""The messages of the race check (docs/internals/races.md)."""

from typing import Annotated

import msgspec

from dsm.base.limits import MAX_NODES, MAX_TIMEOUT_S
from dsm.base.types import RegionInfo

#: A report lists at most this many races, and an author has at most this many places.
MAX_RACES, MAX_PLACES = 10, 3
#: A node numbers at most this many sets of places.  Only a program that keeps generating code needs more.
MAX_PLACE_SETS = 1 << 14
#: ``DSM_SUSPECTS``, and the number of a shared object's arrays that have names.
MAX_SUSPECTS, MAX_MEMBERS = 8, 512
#: A longer path loses its beginning, because a report must fit into one answer.
MAX_PATH_LENGTH = 400

#: A file and a line in it.  The file is empty if they are unknown.
Line = tuple[str, int]
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class WritePlace(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A line at which a rank got access to a page.  `file` is empty if the line is unknown."""

    rank: int
    file: str
    line: int
    #: True if the page has stayed writable through a release since.
    is_old: bool = False


Places = Annotated[tuple[WritePlace, ...], msgspec.Meta(max_length=MAX_PLACES)]


class Author(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The origin of an access.  For a change, a node cannot tell apart the workers that could write."""

    node: int
    #: Empty if they are unknown, or too many.
    places: Places = ()
    #: True if the node was serving `Node.add_at` on the page.
    is_addition: bool = False
    is_read: bool = False


class ChangeBatch(msgspec.Struct, frozen=True, array_like=True):
    """Changes that the sender has made in its open interval, for the checker of their blocks."""

    region: int
    time: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=MAX_NODES)]
    is_addition: bool
    #: The places of the changes, by the sender's numbers.
    places: dict[Annotated[int, msgspec.Meta(ge=0, lt=MAX_PLACE_SETS)], Places]
    #: An array of ``struct dsm_change`` with ascending blocks.
    changes: bytes


class SyncPoint(msgspec.Struct, frozen=True, array_like=True):
    """A release or an acquire (`dsm.protocol.races.segments`)."""

    #: None if the rank has lost count of the barriers.
    stamp: _Count | None
    time: _Count
    #: None at the start of the program, and while a segment continues.
    line: Line | None


class SegmentPart(msgspec.Struct, frozen=True, array_like=True):
    """Accesses of one segment.  Later parts with the same number continue it, and replace its release."""

    number: _Count
    acquire: SyncPoint
    release: SyncPoint
    #: An array of ``struct dsm_access``.
    accesses: bytes


class AccessBatch(msgspec.Struct, frozen=True, tag=True):
    """A rank's latest sampled accesses.  Answer: a `RaceReport` with only the suspects."""

    rank: _Count
    node: _Count
    #: Differs between processes.
    process: _Count
    #: Ranks with the same text can compare their times.
    clock: str
    parts: list[SegmentPart] = []
    #: The sites and regions of the accesses, by number.
    lines: dict[int, Line] = {}
    regions: dict[int, RegionInfo] = {}
    #: Descriptions of the accesses that this rank cannot sample.
    limits: list[str] = []


class Suspect(msgspec.Struct, frozen=True, array_like=True):
    """``struct dsm_suspect``: the pages of `address`, plus any multiple of `stride`, below `end`."""

    address: _Count
    stride: _Count
    end: _Count


class Member(msgspec.Struct, frozen=True, array_like=True):
    """An array in a shared object.  Its name is like ``column 'price'``."""

    name: str
    address: _Count
    shape: tuple[_Count, ...]
    strides: tuple[int, ...]
    item_bytes: _Count


class ObjectMembers(msgspec.Struct, frozen=True, tag=True):
    """The arrays of a shared object.  Answer: as for `AccessBatch`."""

    region: RegionInfo
    members: Annotated[list[Member], msgspec.Meta(max_length=MAX_MEMBERS)]


class Spot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A byte, and its name for the user, such as ``element [3, 4]``."""

    address: int
    name: str


class Race(msgspec.Struct, frozen=True):
    """All conflicts in one array or heap between the same source lines."""

    #: Such as ``array 'grid'``.
    memory: str
    first: Spot
    last: Spot
    #: The two accesses to `first`.
    authors: tuple[Author, Author]
    #: For sampled accesses: the synchronization before and after them, as in `SyncPoint`.
    between: tuple[Line | None, Line | None] | None = None


class ReportRaces(msgspec.Struct, frozen=True, tag=True):
    """A rank's program has ended or, without a rank, the job of `dsm run`.  Answer: `RaceReport`."""

    rank: int | None = None
    #: The number of ranks after whose requests the job is over.
    size: int = 1
    #: How long to wait for a silent node; None: no limit.  Gathering the races of the others then takes a few
    #: more seconds.
    timeout_s: Annotated[float, msgspec.Meta(ge=0, le=MAX_TIMEOUT_S)] | None = None


class FlushChanges(msgspec.Struct, frozen=True, tag=True):
    """Have all changes of the receiver checked.  Answer: an empty `RaceReport`."""


class TakeRaces(msgspec.Struct, frozen=True, tag=True):
    """Hand over the races that the receiver has found.  Answer: `RaceReport`."""


class NameBlocks(msgspec.Struct, frozen=True, tag=True):
    """Name the heap blocks in these races.  Answer: `RaceReport` with the races in the receiver's pools."""

    races: list[Race]


class RaceReport(msgspec.Struct, frozen=True, tag=True):
    """The races that no earlier report of this job has listed."""

    races: list[Race] = []
    #: True if there are more than `MAX_RACES`.
    has_more: bool = False
    #: The reasons why some changes were not checked.
    gaps: list[str] = []
    #: The nodes that have changed `release` memory.
    writers: list[int] = []
    #: True if the job has a race, even if an earlier report has listed it.
    has_races: bool = False
    #: True in a job's last report.
    is_final: bool = False
    #: The number of ranks with sampled accesses, and what the samples leave out.
    sampled_ranks: int = 0
    limits: list[str] = []
    suspects: Annotated[list[Suspect], msgspec.Meta(max_length=MAX_SUSPECTS)] = []
    #: In the answer to `TakeRaces`: the number of attached workers.
    workers: int = 0


RaceQuestion = ReportRaces | FlushChanges | TakeRaces | NameBlocks | AccessBatch | ObjectMembers
