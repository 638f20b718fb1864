"""The values that ranks bring to the job's barrier in collective operations (dsm/_native/common/values.h)."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from enum import IntEnum
from typing import TypeAlias

import msgspec

from dsm._native import ffi, lib
from dsm.base.limits import MAX_ROUND_BYTES, MAX_VALUE_BYTES
from dsm.errors import UsageError

#: An error message lists at most this many calls, and this many ranks for each.
_MOST_SHOWN = 8
#: The head of a MessagePack array: its type and a big-endian u32.
_ARRAY_TYPE, _HEAD_BYTES = b"\xdd", 5


class NumpyNumber(msgspec.Struct, array_like=True, tag=5, gc=False):
    """A float64 or an int64."""

    number: float | int


class SmallArray(msgspec.Struct, array_like=True, tag=0, gc=False):
    """An array of numbers."""

    dtype: int
    shape: tuple[int, ...]
    data: bytearray


class WholeObject(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A pickle and its out-of-band buffers."""

    parts: list[bytearray]


class LargeArray(msgspec.Struct, array_like=True, tag=2, gc=False):
    """Announces an array that the ranks reduce through channels."""

    dtype: str


class LargeObject(msgspec.Struct, array_like=True, tag=3, gc=False):
    """Announces a pickle and its buffers, which travel through channels."""

    parts: int


class FailureKind(IntEnum):
    """Why a rank cannot do its part."""

    ERROR = 0
    STOPPED_WAITING = 1
    #: The cause probably lies with another rank.
    LOST_CHANNEL = 2


class Failure(msgspec.Struct, array_like=True, tag=4, gc=False):
    """The rank cannot do its part."""

    reason: str
    kind: FailureKind


Value: TypeAlias = (
    float | int | bytes | NumpyNumber | SmallArray | WholeObject | LargeArray | LargeObject | Failure | None
)


class Contribution(msgspec.Struct, array_like=True, gc=False):
    """One rank's part in a round."""

    rank: int
    node: int
    #: Counts the rank's rounds, to detect that it has missed one; 0 matches any number.
    serial: int
    #: How many of the rank's calls have failed since its last round; ignored if this and `serial` are 0.
    failures: int
    #: Whether the rank has open channels.
    is_connected: bool
    #: The call, with the arguments on which all ranks must agree.
    call: str
    value: Value


_decode = msgspec.msgpack.Decoder(list[Contribution]).decode
_rank_of = operator.attrgetter("rank")
_read_round_buffer = lib.dsm_round_buffer_read


class RoundBuffer:
    """Reads this node's round buffer in a job of `size` ranks."""

    def __init__(self, size: int) -> None:
        self._room = min(MAX_ROUND_BYTES, size * MAX_VALUE_BYTES)
        self._memory = ffi.new("char[]", _HEAD_BYTES + self._room)
        self._view, self._values = memoryview(ffi.buffer(self._memory)), self._memory + _HEAD_BYTES
        self._count = 0

    def read(self, count: int) -> list[Contribution]:
        """Return the contributions to the last round, which had `count` parties, in any order."""
        data = self._view[: _HEAD_BYTES + _read_round_buffer(self._values, self._room)]
        while count:
            if count != self._count:
                data[:_HEAD_BYTES], self._count = _ARRAY_TYPE + count.to_bytes(4, "big"), count
            try:
                return _decode(data)
            except msgspec.DecodeError:  # some parties have brought no value
                count -= 1
        return []


def mismatch(found: list[Contribution], ranks: Sequence[int]) -> UsageError:
    """Return the error for a round in which `ranks` did not all make the same call."""
    callers: dict[str, list[int]] = {}
    for each in sorted(found, key=_rank_of):
        callers.setdefault(each.call, []).append(each.rank)
    if len(found) < len(ranks):
        callers["barrier()"] = sorted(set(ranks).difference(map(_rank_of, found)))
    if len(callers) > 1:
        groups = sorted(callers.items(), key=operator.itemgetter(1))[:_MOST_SHOWN]
        calls = "; ".join(f"{show_ranks(who)} called {call}" for call, who in groups)
        return UsageError(
            f"the ranks disagree: {calls}. All ranks must make the same calls in the same order"
        )
    ((call, arrived),) = callers.items()
    if arrived != list(ranks):
        return UsageError(
            f"cannot complete {call}: it was called by {show_ranks(arrived)}, not by {show_ranks(ranks)}. "
            "Call it in exactly one process of each rank"
        )
    most = max(each.failures for each in found)
    return UsageError(
        f"cannot complete {call}: the ranks may be at different calls, because earlier ones failed on "
        f"{show_ranks([each.rank for each in found if each.failures == most])} but not on all ranks. The "
        "next call works, so agree on where to continue, for example with broadcast()"
    )


def show_ranks(ranks: Sequence[int]) -> str:
    """Return text such as ``ranks 0, 2``."""
    more = f" and {len(ranks) - _MOST_SHOWN} more" if len(ranks) > _MOST_SHOWN else ""
    return f"rank{'s' * (len(ranks) != 1)} {', '.join(map(str, ranks[:_MOST_SHOWN]))}{more}"
