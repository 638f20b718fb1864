"""Moves large values through channels, following the schedules of `dsm.protocol.sync.schedules`.

Bytes go from the sender's arrays to a socket, and from there to the arrays that the receiver returns.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from dsm.protocol.sync.schedules import gather_steps, reduce_steps
from dsm.worker.collectives.channels import SEGMENT_BYTES, Channels


def reduce_array(channels: Channels, array: Any, ufunc: np.ufunc) -> Any:
    """Return the reduction of all ranks' C-contiguous arrays.  `ufunc` must preserve their dtype."""
    result = np.empty_like(array)
    own, items = array.reshape(-1), result.reshape(-1)
    for peer, send, receive, combines in reduce_steps(channels.place, array.size):
        incoming = (
            _combining(own[receive], items[receive], ufunc) if combines else [items[receive].view("u1")]
        )
        channels.exchange(peer, [own[send].view("u1")], incoming)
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


def gather_parts(channels: Channels, own: list[Any], counts: Mapping[int, int]) -> dict[int, list[Any]]:
    """Return the buffers of all senders by rank, given how many each has."""
    parts = {channels.place.rank: own}

    def outgoing(ranks: list[int]) -> Iterator[Any]:
        for rank in ranks:
            yield np.array([len(part) for part in parts[rank]], "u8").view("u1")
            yield from parts[rank]

    def incoming(ranks: list[int]) -> Iterator[Any]:
        for rank in ranks:
            lengths = np.empty(counts[rank], "u8")
            yield lengths.view("u1")
            parts[rank] = [np.empty(length, "u1") for length in lengths]
            yield from parts[rank]

    for peer, send, receive in gather_steps(channels.place, set(counts)):
        channels.exchange(peer, outgoing(send), incoming(receive))
    return parts
