"""Read-ahead: recognizes sequential access and proposes how far to read.

This module tracks a few streams for each worker and region.  A stream starts with two neighbouring faults.
Its window doubles each time the program reaches the most recently requested window (as in Linux's on-demand
readahead: Wu et al., OLS 2007), so the number of pages fetched unnecessarily stays in proportion to the
number of pages used.  The requester decides which pages to request.
"""

from __future__ import annotations

#: Maximum number of streams to track at the same time for one worker in one region.
_STREAMS = 4


class _Stream:
    __slots__ = ("end", "mark", "window", "write")

    def __init__(self, end: int, write: bool) -> None:
        #: First page that has been neither used nor requested.
        self.end = end
        #: Number of pages in the last window; 0 before the second fault.
        self.window = 0
        #: First page of the last window.  Its first use opens the next window.
        self.mark = -1
        self.write = write


class ReadAhead:
    """Streams of one node's workers in one region."""

    __slots__ = ("_max_read", "_max_write", "_min", "_streams")

    def __init__(self, min_pages: int, max_read_pages: int, max_write_pages: int) -> None:
        self._min = min_pages
        self._max_read = max_read_pages
        self._max_write = max_write_pages
        self._streams: dict[int, list[_Stream]] = {}

    def fault(self, page: int, worker: int, write: bool) -> tuple[int, int]:
        """Record a fault, and return the pages to read ahead as (first page, count); the count may be 0."""
        streams = self._streams.get(worker)
        if streams is None:
            streams = self._streams[worker] = []
        for index, stream in enumerate(streams):
            if stream.write == write and stream.end - 2 * stream.window <= page <= stream.end:
                if index:
                    streams.insert(0, streams.pop(index))
                if page == stream.end:
                    stream.end = page + 1
                return self._advance(stream) if page >= stream.mark else (page, 0)
        streams.insert(0, _Stream(page + 1, write))
        del streams[_STREAMS:]
        return page, 0

    def touched(self, page: int, worker: int) -> tuple[int, int]:
        """Record the first use of a marked page, and return the next window."""
        for stream in self._streams.get(worker, ()):
            if stream.mark == page:
                return self._advance(stream)
        return page, 0

    def declined(self, page: int) -> None:
        """Start again with a small window, because other nodes are using `page`."""
        for streams in self._streams.values():
            for stream in streams:
                if stream.mark <= page < stream.end:
                    stream.window = 0

    def forget(self, worker: int) -> None:
        """Drop the streams of a worker that has left."""
        self._streams.pop(worker, None)

    def _advance(self, stream: _Stream) -> tuple[int, int]:
        limit = self._max_write if stream.write else self._max_read
        stream.window = min(max(self._min, 2 * stream.window), limit)
        start = stream.mark = stream.end
        stream.end = start + stream.window
        return start, stream.window
