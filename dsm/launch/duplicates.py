"""Prints a traceback once if several ranks fail with it.

The text does not show where a traceback ends, or whether it is fatal.  So when a rank starts one, both of its
streams are held for `GATHER_S`, or for `EXIT_S` if another rank has already shown the same text.  If the rank
fails meanwhile, and the rest of its standard error equals the other rank's, a note replaces this copy.
All other output is passed on in its original order.
"""

import itertools
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from dsm.launch.stdio import Relay
from dsm.launch.tracebacks import last_line
from dsm.system.loop import Loop

#: Seconds for which a new traceback is held.  Python writes it in many pieces.
GATHER_S = 0.2
#: Seconds for which a copy is held while its rank may be exiting.
EXIT_S = 2.0
#: The most output that is held or compared for one rank.
MAX_BYTES = 1 << 18
#: A traceback counts as scrolled away after this much further output.
_SCREEN_BYTES = 2000

_HEADER = rb"(?:  \+ Exception Group )?Traceback \(most recent call last\):\n"
#: A syntax error in the main script has no header.
_TRACEBACK = re.compile(_HEADER + rb'|  File "[^"\n]*", line \d+\n')
#: Nor does the first exception of a chain, if it was never raised in this process.
_START = re.compile(_TRACEBACK.pattern + rb"|^[\w.]+(?:Error|Exception|Traceback)[:\n]")
_NEXT_START = re.compile(_HEADER)
_CHAINED = (b"another exception occurred:\n\n", b"the following exception:\n\n", b'"""\n')
#: Every start contains one of these, and they are much faster to search for.
_HINTS = (b"Traceback", b'  File "', b"Error", b"Exception")


class _Output:
    """The recent output of one rank."""

    def __init__(self) -> None:
        #: Standard error since the start of a traceback, including the part that is held.
        self.text = bytearray()
        #: The offsets in `text` of the last tracebacks that were shown, and of those that are held.
        self.shown_starts: deque[int] = deque(maxlen=4)
        self.held_starts: deque[int] = deque(maxlen=4)
        #: Each piece has its offset in `text`, or -1 for standard output.
        self.held: list[tuple[Relay, bytes, int]] = []
        self.held_bytes = 0
        #: Identifies the current hold, so that the timers of earlier ones do nothing.
        self.hold = 0


class _Copies:
    """The ranks that printed one traceback."""

    def __init__(self, shown_by: int, text: bytearray) -> None:
        self.whole = {shown_by}
        #: These ranks were killed after they had printed a part of it.
        self.partial: set[int] = set()
        self.last_line = last_line(text)[:200]
        self.is_reported = False


class DuplicateFilter:
    """Stands between the relays of `ranks` workers and their sinks.  `report` prints a note."""

    def __init__(self, loop: Loop, ranks: int, report: Callable[[str], None]) -> None:
        self._loop = loop
        self._report = report
        self._outputs = [_Output() for _ in range(ranks)]
        #: (Rank that showed a traceback, hash of its text) -> its copies.
        self._copies: dict[tuple[int, int], _Copies] = {}
        #: The ranks that have shown a traceback.
        self._showing: set[int] = set()
        self._bytes_since_traceback = 0

    def write(self, rank: int, is_stderr: bool, relay: Relay, data: bytes) -> None:
        """Take the next lines of one of a rank's streams."""
        output = self._outputs[rank]
        if not (is_stderr and len(self._outputs) > 1 and any(hint in data for hint in _HINTS)):
            self._add(rank, is_stderr, relay, data)
            return
        plain = bytearray()  # lines without a start are passed on together
        for line in data.splitlines(keepends=True):
            if start := _NEXT_START.match(line) if output.held_starts else _START.search(line):
                self._add(rank, True, relay, bytes(plain) + line[: start.start()])
                self._start(rank)
                plain = bytearray(line[start.start() :])
            else:
                plain += line
        self._add(rank, True, relay, bytes(plain))

    def _start(self, rank: int) -> None:
        output = self._outputs[rank]
        if not output.held_starts:
            if len(output.text) > MAX_BYTES // 2:
                self._forget(rank)
            self._loop.call_later(GATHER_S, partial(self._gathered, rank, output.hold))
        elif output.text.endswith(_CHAINED):
            return
        output.held_starts.append(len(output.text))

    def _add(self, rank: int, is_stderr: bool, relay: Relay, data: bytes) -> None:
        output = self._outputs[rank]
        if output.held_starts:
            output.held.append((relay, data, len(output.text) if is_stderr else -1))
            output.held_bytes += len(data)
        else:
            self._show(relay, data)
        if is_stderr and (output.held_starts or output.shown_starts):
            output.text += data
        if len(output.text) > MAX_BYTES:
            self._forget(rank)
        elif output.held_bytes > MAX_BYTES:
            self._pass_on(rank)

    def _show(self, relay: Relay, data: bytes) -> None:
        self._bytes_since_traceback += len(data)
        relay.show(data)

    def _forget(self, rank: int) -> None:
        self._pass_on(rank)
        self._outputs[rank].text.clear()
        self._outputs[rank].shown_starts.clear()

    def _pass_on(self, rank: int) -> None:
        output = self._outputs[rank]
        has_traceback = output.held_starts and _TRACEBACK.search(output.text, output.held_starts[0])
        held, output.held, output.held_bytes = output.held, [], 0
        output.hold += 1
        output.shown_starts += output.held_starts
        output.held_starts.clear()
        for relay, data, offset in held:
            self._show(relay, data)
            if has_traceback and offset >= 0:
                self._showing.add(rank)
                self._bytes_since_traceback = 0

    def _pairs(self, rank: int) -> Iterator[tuple[bytearray, int, bytearray]]:
        """Yield (held traceback, other rank, traceback that it has shown), the longest held one first."""
        output = self._outputs[rank]
        for ours in filter(_TRACEBACK.search, (output.text[start:] for start in output.held_starts)):
            for other in self._showing - {rank}:
                for start in self._outputs[other].shown_starts:
                    yield ours, other, self._outputs[other].text[start:]

    def _gathered(self, rank: int, hold: int) -> None:
        if self._outputs[rank].hold != hold:
            return
        if any(theirs.startswith(ours) or ours.startswith(theirs) for ours, _, theirs in self._pairs(rank)):
            self._loop.call_later(EXIT_S - GATHER_S, partial(self._expired, rank, hold))
        else:
            self._pass_on(rank)

    def _expired(self, rank: int, hold: int) -> None:
        if self._outputs[rank].hold == hold:
            self._pass_on(rank)

    def rank_ended(self, rank: int, has_failed: bool, was_killed: bool) -> None:
        """Drop the rank's traceback if it is a copy, and pass on the rest of its output."""
        output = self._outputs[rank]
        if has_failed and output.held:
            output.held[0][0].flush()  # the rank may have been killed in the middle of a line
            for ours, other, theirs in self._pairs(rank):
                if ours == theirs or (was_killed and theirs.startswith(ours)):
                    self._drop(output, len(output.text) - len(ours))
                    copies = self._copies.setdefault((other, hash(bytes(theirs))), _Copies(other, theirs))
                    (copies.whole if ours == theirs else copies.partial).add(rank)
                    self._loop.call_later(EXIT_S, self._report_copies)
                    copies.is_reported = False
                    break
        self._pass_on(rank)

    @staticmethod
    def _drop(output: _Output, start: int) -> None:
        output.held = [(relay, data, offset) for relay, data, offset in output.held if offset < start]
        del output.text[start:]
        while output.held_starts and output.held_starts[-1] >= start:
            output.held_starts.pop()

    def close(self) -> None:
        """Pass on all output that is still held, and print the remaining notes."""
        for rank in range(len(self._outputs)):
            self._pass_on(rank)
        self._report_copies()

    def _report_copies(self) -> None:
        for copies in self._copies.values():
            if copies.is_reported:
                continue
            copies.is_reported = True
            note = f"{name_ranks(copies.whole)} failed with the traceback above"
            if len(self._showing) > 1 or self._bytes_since_traceback > _SCREEN_BYTES:
                note += f' that ends with "{copies.last_line}"'
            if copies.partial:
                note += f"; {name_ranks(copies.partial)} printed its start before being stopped"
            self._report(note)

    def is_shared(self, rank: int) -> bool:
        """Return whether a note names this rank and others."""
        return any(rank in each.whole for each in self._copies.values())

    def is_evident(self, rank: int) -> bool:
        """Return whether all ranks had this rank's traceback, or it is the only one and still in view."""
        if any(len(each.whole | each.partial) == len(self._outputs) for each in self._copies.values()):
            return True
        is_only = len(self._showing) == 1 and (rank in self._showing or self.is_shared(rank))
        return is_only and self._bytes_since_traceback <= _SCREEN_BYTES


def name_ranks(ranks: Iterable[int]) -> str:
    """Name one or more ranks.

    >>> name_ranks({0, 1, 2, 5}), name_ranks({3})
    ('ranks 0-2, 5', 'rank 3')
    """
    ordered, runs = sorted(ranks), []
    for _, run in itertools.groupby(enumerate(ordered), lambda pair: pair[1] - pair[0]):
        first, *rest = (rank for _, rank in run)
        runs.append(f"{first}-{rest[-1]}" if rest else str(first))
    return f"{'ranks' if len(ordered) > 1 else 'rank'} {', '.join(runs)}"
