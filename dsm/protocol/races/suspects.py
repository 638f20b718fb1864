"""Chooses the few pages on which ranks record every access.

A page is suspicious if concurrent segments have used it, and one of them has written to it.  Recording is
slow, so such pages are queued.  Pages with the same cause (an array and two source lines) share one queue.
"""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

from dsm.base.types import RegionInfo
from dsm.protocol.wire.races import MAX_SUSPECTS, Suspect

#: Ranks must have the same list for a while, so half of it changes once in this time.
_ROUND_S = 0.05
_MAX_CAUSES, _QUEUE_LENGTH = 64, 32
#: A moving cause is watched in one of this many rows.  That spreads the cost, so it lasts until a rank that
#: lags behind reaches the same rows.
_ROW_STRIDE = 16


@dataclass
class _Cause:
    info: RegionInfo
    #: The lowest and highest page so far, and when the cause was last served.
    span: tuple[int, int]
    last_span: tuple[int, int] | None = None
    #: Page -> an address in it, oldest first.
    queue: dict[int, int] = field(default_factory=dict)


class Suspects:
    """The queues of suspicious pages."""

    def __init__(self) -> None:
        #: In the order in which they are served.
        self._causes: dict[Hashable, _Cause] = {}
        self._current: deque[Suspect] = deque(maxlen=MAX_SUSPECTS)
        self._next_round_s = 0.0

    def add(self, key: Hashable, info: RegionInfo, addresses: list[int]) -> None:
        """Queue some of a cause's pages, given by ascending addresses."""
        if key not in self._causes and len(self._causes) == _MAX_CAUSES:
            del self._causes[min(self._causes, key=lambda it: len(self._causes[it].queue))]
        low, high = (addresses[at] // info.options.page_size for at in (0, -1))
        cause = self._causes.setdefault(key, _Cause(info, (low, high)))
        cause.span = min(cause.span[0], low), max(cause.span[1], high)
        for address in addresses[:: len(addresses) // _QUEUE_LENGTH + 1]:
            if len(cause.queue) < _QUEUE_LENGTH:
                cause.queue.setdefault(address // info.options.page_size, address)

    def current(self, now_s: float) -> list[Suspect]:
        """Return the pages to watch now."""
        if now_s >= self._next_round_s:
            for key in [key for key, it in self._causes.items() if it.queue][: MAX_SUSPECTS // 2]:
                cause = self._causes[key] = self._causes.pop(key)
                if (suspect := _next_suspect(cause)) not in self._current:
                    self._current.append(suspect)
                self._next_round_s = now_s + _ROUND_S
        return list(self._current)


def _next_suspect(cause: _Cause) -> Suspect:
    """A cause that keeps reaching new pages may never return to them, so watch the same place in all rows."""
    info, address = cause.info, cause.queue.pop(next(iter(cause.queue)))
    page_bytes, end = info.options.page_size, info.address + info.size
    is_moving = cause.last_span not in (None, cause.span)
    cause.last_span = cause.span
    if not is_moving:
        return Suspect(address - address % page_bytes, 0, end)
    layout = info.options.layout
    rows = layout.shape[-1 if layout.order == "F" else 0] if layout and layout.shape else info.pages
    row_bytes = max(1, info.options.nbytes // rows)
    stride = _ROW_STRIDE * row_bytes * -(-page_bytes // row_bytes)
    return Suspect(info.address + (address - info.address) % row_bytes, stride, end)
