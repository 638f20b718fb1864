"""The contents of summary.json, which the dashboard also shows.  Shares are fractions of all ranks' time."""

from typing import Literal, NamedTuple

import msgspec

from dsm.protocol.wire.monitoring.profile import Activity

Cause = Literal[
    "false sharing", "true sharing", "scattered reads", "scattered writes", "one holder", "eviction",
    "late rank", "contended lock", "latency", "start", "first use", "transfer", "signal",
    "checkpoint", "file", "slow path", "transpose", "serial part", "unclear",
]  # fmt: skip
ACTIVITY_LABELS: dict[Activity, str] = {
    "computing": "computing",
    "pages": "waiting for pages",
    "barriers": "at barriers",
    "objects": "at locks and other objects",
    "memory": "at the memory limit",
    "checkpoints": "in checkpoints and files",
    "idle": "idle during serial lines",
}


class Diagnosis(NamedTuple):
    """The last fields of a `Finding`, which explain its time."""

    cause: Cause
    explanation: str
    remedy: str = ""
    is_closing: bool = False


class Finding(msgspec.Struct):
    """A line that waits, and why.  `seconds` includes `induced_s`, which other ranks lost at barriers."""

    share: float
    seconds: float
    induced_s: float
    #: Empty if the line is unknown.
    file: str
    line: int
    text: str
    #: Arrays or synchronization objects, the costliest first.
    targets: list[str]
    cause: Cause
    explanation: str
    #: Empty if there is nothing to gain.
    remedy: str
    #: True if ranks wait once, at the end of the job, for one that is still working.
    is_closing: bool = False
    #: The bytes that have moved between nodes for these waits.
    moved_bytes: int = 0
    #: For pages that keep moving, the line's waits as a share of the period in which it runs; otherwise 0.
    own_share: float = 0.0


class RankTimes(msgspec.Struct):
    """The seconds of one rank, and the latest value that it assigned to `node.step`."""

    rank: int
    node: int
    host: str
    step: int | None
    seconds: dict[Activity, float]


class LineTimes(msgspec.Struct):
    """The seconds of all ranks at one source line.  Its computing time is estimated from samples."""

    file: str
    line: int
    text: str
    seconds: dict[Activity, float]
    #: The pages and rows that have moved between nodes for it.
    moved_bytes: int = 0


class ArrayTimes(msgspec.Struct):
    """The seconds for which all ranks waited for one array."""

    name: str
    seconds: dict[Activity, float]
    #: Those of all lines, and the changes that a `release` array has sent.
    moved_bytes: int = 0


class Summary(msgspec.Struct):
    """Where a job's time went.  Findings, lines and arrays are sorted by cost, but one-off waits are last."""

    #: Such as "41.2 s on 4 ranks: 22 % computing, 78 % waiting for pages".
    headline: str
    elapsed_s: float
    #: The sums over all ranks.  Every such dictionary has all activities.
    seconds: dict[Activity, float]
    #: True if dsm's share is small.  There are no findings then, and a note states that.
    is_small: bool
    notes: list[str]
    findings: list[Finding]
    ranks: list[RankTimes]
    lines: list[LineTimes]
    arrays: list[ArrayTimes]
    format: int = 1
    #: The name of rank 0's script.
    program: str = ""
    #: The share of a serial script's time outside parallel calls; None for a program with ranks.
    serial_share: float | None = None
