"""FORGET, the request with which managers end the life of synchronization objects.

The home merges the request's vector time into all its objects, and drops the listed objects, except for
transient ones that still have state.  FORGET travels in order with its sender's calls.  So the reply to one
without objects proves that the home has executed all earlier calls, and that their replies have arrived.
"""

import struct
from collections.abc import Callable
from typing import NamedTuple

from dsm.errors import WireError
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.state import Reply
from dsm.protocol.vector_time import ObjectTimes, Time

#: The result of FORGET has one bit for each object, which is set if the home keeps it.
MAX_FORGOTTEN = 64


class Forgotten(NamedTuple):
    """A home's answer."""

    kept: frozenset[int]
    #: Covers the times of all objects that the home has ever dropped.
    time: Time


class Forget(NamedTuple):
    """A request to a home."""

    home: int
    #: Called once, with None if the home is lost.
    then: Callable[[Forgotten | None], None]
    numbers: tuple[int, ...] = ()
    time: Time = ()

    def encode(self) -> bytes:
        """Return the list of objects for the message."""
        return struct.pack(f"<{len(self.numbers)}I", *self.numbers)

    def finish(self, result: int, time: Time) -> None:
        """Pass the home's reply to `then`."""
        self.then(Forgotten(frozenset(it for i, it in enumerate(self.numbers) if result >> i & 1), time))


def decode_numbers(value: bytes) -> tuple[int, ...]:
    """Return the objects of a FORGET; raise `WireError` if the list is malformed."""
    count, rest = divmod(len(value), 4)
    if rest or count > MAX_FORGOTTEN:
        raise WireError(f"malformed list of objects to forget: {len(value)} bytes")
    return struct.unpack(f"<{count}I", value)


def forget(
    home: SyncHome, times: ObjectTimes, node: int, ticket: int, numbers: tuple[int, ...], time: Time
) -> list[Reply]:
    """Execute a FORGET at its home."""
    times.join_all(time)
    replies, kept = [], 0
    for position, number in enumerate(numbers):
        state = home.state(number)
        if state is not None and state.info.is_transient and not state.is_idle:
            kept |= 1 << position
        else:
            replies += home.drop(number)
            times.forget(number)
    return [*replies, Reply(node, ticket, 0, kept)]
