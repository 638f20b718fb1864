"""The values that ranks bring to their barrier in collective operations (dsm/_native/common/values.h)."""

import operator
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Any

import msgspec

from dsm._native import ffi, lib
from dsm.errors import LimitError, UsageError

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
    #: See `Stacked`.
    is_stacked: bool = False


class WholeObject(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A pickle and its out-of-band buffers."""

    parts: list[bytearray]


class LargeArray(msgspec.Struct, array_like=True, tag=2, gc=False):
    """Stands for an array that the ranks reduce through channels."""

    #: Pickled.
    dtype: bytes
    shape: tuple[int, ...]
    is_stacked: bool


class LargeObject(msgspec.Struct, array_like=True, tag=3, gc=False):
    """Announces one or more pickles and their buffers, which travel through channels."""


class Parcels(msgspec.Struct, array_like=True, tag=6, gc=False):
    """For each receiving rank, a pickle and its out-of-band buffers."""

    parts: dict[int, list[bytearray]]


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


type Value = (
    float | int | bytes | NumpyNumber | SmallArray | WholeObject | LargeArray | LargeObject | Parcels
    | Failure | None
)  # fmt: skip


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
    """Reads the round buffer at `offset` in the node control block, which has `room` bytes."""

    def __init__(self, offset: int | None, room: int) -> None:
        if offset is None:
            raise LimitError(
                "cannot call a collective operation: this node has too many groups. Reuse the groups from "
                "split(), or delete those that the program no longer needs"
            )
        self._offset, self._room = offset, room
        self._memory = ffi.new("char[]", _HEAD_BYTES + self._room)
        self._view, self._values = memoryview(ffi.buffer(self._memory)), self._memory + _HEAD_BYTES
        self._count = 0

    def read(self, count: int, decode: Callable[[Any], Any] = _decode) -> list[Contribution]:
        """Return the contributions to the last round, which had `count` parties, in any order."""
        data = self._view[: _HEAD_BYTES + _read_round_buffer(self._offset, self._values, self._room)]
        while count:
            if count != self._count:
                data[:_HEAD_BYTES], self._count = _ARRAY_TYPE + count.to_bytes(4, "big"), count
            try:
                found: list[Contribution] = decode(data)
                return found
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
        return disagreement("called", callers, "All ranks must make the same calls in the same order")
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


def disagreement(verb: str, ranks: Mapping[str, list[int]], advice: str) -> UsageError:
    """Return an error that lists which ranks have called or passed what."""
    shown = sorted(ranks.items(), key=operator.itemgetter(1))[:_MOST_SHOWN]
    listed = "; ".join(f"{show_ranks(who)} {verb} {what}" for what, who in shown)
    return UsageError(f"the ranks disagree: {listed}. {advice}")


def show_ranks(ranks: Sequence[int]) -> str:
    """Return text such as ``ranks 0, 2``."""
    more = f" and {len(ranks) - _MOST_SHOWN} more" if len(ranks) > _MOST_SHOWN else ""
    return f"rank{'s' * (len(ranks) != 1)} {', '.join(map(str, ranks[:_MOST_SHOWN]))}{more}"
