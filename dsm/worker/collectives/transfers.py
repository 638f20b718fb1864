"""Moves large values through channels, directly or by the schedules of `dsm.protocol.sync.schedules`.

Bytes go from the sender's arrays to a socket, and from there to the arrays that the receiver returns.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from dsm.protocol.sync.schedules import gather_steps, reduce_steps
from dsm.worker.collectives.channels import SEGMENT_BYTES, Channels, Pattern
from dsm.worker.collectives.encoding import Parts


def reduce_array(channels: Channels, array: Any, ufunc: np.ufunc) -> Any:
    """Return the reduction of all ranks' C-contiguous arrays.  `ufunc` must preserve their dtype."""
    result = np.empty_like(array)
    own, items = array.reshape(-1), result.reshape(-1)
    for peer, send, receive, combines in reduce_steps(channels.place, array.size):
        incoming = (
            _combining(own[receive], items[receive], ufunc) if combines else [items[receive].view("u1")]
        )
        channels.exchange({peer: ([own[send].view("u1")], incoming)})
        own = items
    return result


def _combining(own: Any, target: Any, ufunc: np.ufunc) -> Iterator[Any]:
    """Yield a buffer for each segment of the peer's items, and combine it with `own` once it is full."""
    step = max(1, SEGMENT_BYTES // own.itemsize)
    scratch = np.empty(min(step, len(own)), own.dtype)
    for start in range(0, len(own), step):
        segment = scratch[: len(own) - start]
        yield segment.view("u1")
        ufunc(own[start : start + step], segment, out=target[start : start + step])


def gather_parts(channels: Channels, own: Parts, senders: set[int]) -> dict[int, Parts]:
    """Return the buffers of all senders by rank."""
    parts = {channels.place.rank: own}
    for peer, send, receive in gather_steps(channels.place, senders):
        channels.exchange({peer: (_outgoing(parts[rank] for rank in send), _incoming(parts, receive))})
    return parts


def route_parts(
    channels: Channels, pattern: Pattern, own: Mapping[int, Parts], senders: set[int]
) -> dict[int, Parts]:
    """Send each rank in `own` its buffers, and return those that `senders` have for this rank."""
    parts: dict[int, Parts] = {}
    channels.exchange(
        {
            peer: (_outgoing([own[peer]] if peer in own else []), _incoming(parts, senders & {peer}))
            for peer in channels.peers_in(pattern)
        }
    )
    return parts


def _outgoing(objects: Iterable[Parts]) -> Iterator[Any]:
    for parts in objects:
        yield np.array([len(parts), *map(len, parts)], "u8").view("u1")
        yield from parts


def _incoming(parts: dict[int, Parts], senders: Iterable[int]) -> Iterator[Any]:
    for rank in senders:
        yield (count := np.empty(1, "u8")).view("u1")
        yield (lengths := np.empty(count[0], "u8")).view("u1")
        parts[rank] = [np.empty(length, "u1") for length in lengths]
        yield from parts[rank]
