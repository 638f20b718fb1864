"""Eviction under sequential consistency: a node drops its copies while another node keeps the pages.

The node proposes idle copies to their directory (`EVICT`).  The directory makes the pages busy, checks that
another node has them (`PROBE`), and names that node (`KEEPER`).  The first node then drops its copies and
reports this (`ABSENT`).  No step waits for a pin, a hold time or a transaction; the copies stay instead.

A message covers one run of pages, or several short runs that a bit mask in its `value` selects.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from dsm.protocol.coherence.base import Handlers
from dsm.protocol.coherence.messages import Discard, Evicted, Kind, Level, LowerRuns, Message, Raise
from dsm.protocol.coherence.page_table.copysets import nodes_in
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.sequential.base import SingleWriterRegion
from dsm.protocol.coherence.sequential.recovery import Recovery
from dsm.protocol.coherence.sequential.waits import SequentialWaits

#: Runs of pages as (page, count), in ascending order.
type RunList = list[tuple[int, int]]

_EVICT, _PROBE, _KEEPER = int(Kind.EVICT), int(Kind.PROBE), int(Kind.KEEPER)
_PRESENT, _ABSENT = int(Kind.PRESENT), int(Kind.ABSENT)
_SHARED = int(State.SHARED)
_MASK_BITS = 64
_ONES, _TRUE_RUN = re.compile("1+"), re.compile(b"\x01+")


def selected_runs(message: Message) -> RunList:
    """Return the runs of an EVICT, PROBE or KEEPER."""
    if not message.value:
        return [(message.page, message.count)]
    return [(message.page + m.start(), len(m[0])) for m in _ONES.finditer(f"{message.value:b}"[::-1])]


def _selections(runs: RunList) -> list[tuple[int, int, int]]:
    """Pack ascending runs into as few (page, count, mask) as possible."""
    packed: list[tuple[int, int, int]] = []
    for page, count in runs:
        if packed and page + count - packed[-1][0] <= _MASK_BITS:
            first, length, mask = packed[-1]
            mask = (mask or (1 << length) - 1) | ((1 << count) - 1) << (page - first)
            packed[-1] = (first, page + count - first, mask)
        else:
            packed.append((page, count, 0))
    return packed


def true_runs(page: int, flags: npt.NDArray[np.bool_]) -> RunList:
    """Return the runs of pages whose flag is set.  The first flag belongs to `page`."""
    return [(page + m.start(), m.end() - m.start()) for m in _TRUE_RUN.finditer(flags.tobytes())]


class EvictionRequest:
    """An EVICT that the directory has not answered completely."""

    __slots__ = ("page", "ticket", "unanswered")

    def __init__(self, message: Message, ticket: int) -> None:
        self.page = message.page
        self.ticket = ticket
        #: Bit mask of the pages without a KEEPER.
        self.unanswered = self.mask_of(message)

    def mask_of(self, message: Message) -> int:
        """Return the pages of a message as bits, counted from the first page of the request."""
        return (message.value or (1 << message.count) - 1) << (message.page - self.page)

    def awaits(self, message: Message) -> bool:
        """Return whether all pages of a KEEPER are unanswered."""
        is_inside = 0 <= message.page - self.page < self.unanswered.bit_length()
        return is_inside and not self.mask_of(message) & ~self.unanswered


class CopyEvictor:
    """Drops this node's copies of one region, and confirms them when another node drops its own."""

    #: The states of a page that this node may own.  It stays SHARED after its readers have left.
    may_own = frozenset({State.SHARED, State.EXCLUSIVE})

    def __init__(self, region: SingleWriterRegion, waits: SequentialWaits) -> None:
        self.region = region
        self.waits = waits
        self.requests: dict[int, EvictionRequest] = {}
        #: Token of a `LowerRuns` -> its ticket, its runs, and the KEEPER to answer, if any.
        self.lowering: dict[int, tuple[int, RunList, Message | None]] = {}
        #: Ticket -> number of its unfinished requests and revocations.
        self.unfinished: Counter[int] = Counter()

    def handlers(self) -> Handlers:
        """Return the handlers of the directory's messages."""
        return {Kind.PROBE: self.probe, Kind.KEEPER: self.keeper_named}

    # -- choosing pages ----------------------------------------------------------------------------------

    def idle(self, page: int, count: int) -> npt.NDArray[np.bool_]:
        """Return which pages no pin, prefetch, hold time or revocation needs (ordering rule 55)."""
        region = self.region
        needed = [pin[:2] for pin in region.pins]
        needed += [(it.page, it.page + it.count) for _, it in region.revocations()]
        needed += [(it.page, it.end) if it.pin else (it.cursor, it.requested) for it in self.waits.active]
        needed += [(held, held + 1) for held in region.held_pages()]
        flags = np.ones(count, np.bool_)
        for low, high in needed:
            flags[max(0, low - page) : max(0, high - page)] = False
        return flags

    def sole_runs(self, page: int, count: int) -> RunList:
        """Return the idle runs that this node may own."""
        flags = np.isin(self.region.table.states[page : page + count], list(self.may_own)) & self.idle(
            page, count
        )
        return [run for runs in self._blocks(page, flags) for run in runs]

    def _blocks(self, page: int, flags: npt.NDArray[np.bool_]) -> Iterator[RunList]:
        """Yield the flagged runs of each block whose directory is available."""
        for first, count in self.region.placement.requests(page, len(flags)):
            if self._has_directory(first):
                yield true_runs(first, flags[first - page : first - page + count])

    def _has_directory(self, page: int) -> bool:
        """Return False if the directory has died or, with replicas, is being rebuilt."""
        region = self.region
        return not region.withholds_requests and region.placement.directory(page) not in region.engine.dead

    # -- an eviction -------------------------------------------------------------------------------------

    def evict(self, page: int, count: int, ticket: int) -> None:
        """Drop the idle copies in a range, then report `Evicted`."""
        self.unfinished[ticket] += 1
        self._begin(page, count, ticket)
        self._finish_step(ticket)

    def _begin(self, page: int, count: int, ticket: int) -> None:
        region = self.region
        for runs in self._blocks(page, self._idle_copies(page, count)):
            for first, length, mask in _selections(runs):
                number = region.engine.next_request()
                message = Message(_EVICT, region.number, first, length, number, region.node, 0, mask)
                self.requests[number] = EvictionRequest(message, ticket)
                self.unfinished[ticket] += 1
                region.send(region.placement.directory(first), message)

    def _idle_copies(self, page: int, count: int) -> npt.NDArray[np.bool_]:
        flags = self.idle(page, count)
        flags &= self.region.table.states[page : page + count] == _SHARED
        return flags

    def probe(self, message: Message) -> None:
        """Tell the directory whether this node has all of these pages."""
        present_end = self.region.present_end
        runs = selected_runs(message)
        self._answer(message, all(present_end(p, p + count, False) == p + count for p, count in runs))

    def awaits(self, keeper: Message) -> bool:
        """Return whether a KEEPER answers a request."""
        return keeper.request in self.requests and self.requests[keeper.request].awaits(keeper)

    def keeper_named(self, message: Message) -> None:
        """Drop copies that another node keeps, unless this node has needed one of them in the meantime."""
        request = self.requests[message.request]
        runs = selected_runs(message)
        if message.node != self.region.node:
            if self._are_still_idle(message, runs):
                self._lower(request.ticket, runs, message)
            else:
                self._answer(message, True)
        request.unanswered &= ~request.mask_of(message)
        if not request.unanswered:
            del self.requests[message.request]
            self._finish_step(request.ticket)

    def _are_still_idle(self, message: Message, runs: RunList) -> bool:
        first = message.page
        flags = self._idle_copies(first, message.count).tobytes()
        return all(0 not in flags[page - first : page - first + count] for page, count in runs)

    def _lower(self, ticket: int, runs: RunList, keeper: Message | None) -> None:
        region = self.region
        for run in runs:
            region.transition("evict", *run)
        token = region.engine.next_token(region)
        self.lowering[token] = (ticket, runs, keeper)
        self.unfinished[ticket] += 1
        region.effects.append(LowerRuns(region.number, np.array(runs, np.int64), int(Level.NONE), token))

    def lowered(self, token: int) -> None:
        """Discard copies that no worker can read, or retain them if they have become irreplaceable."""
        ticket, runs, keeper = self.lowering.pop(token)
        retains = keeper is not None and self._is_irreplaceable(keeper)
        for run in runs:
            (self._retain if retains else self._discard)(*run)
        if keeper is not None:
            self._answer(keeper, retains)
        self.waits.retry()
        self._finish_step(ticket)

    def _is_irreplaceable(self, keeper: Message) -> bool:
        """Return whether the keeper or the directory has died (ordering rule 53)."""
        return keeper.node in self.region.engine.dead or not self._has_directory(keeper.page)

    def _retain(self, page: int, count: int) -> None:
        self.region.transition("retain", page, count)
        self.region.effects.append(Raise(self.region.number, page, count, int(Level.READ)))

    def _discard(self, page: int, count: int) -> None:
        self.region.transition("invalidated", page, count)
        self.region.effects.append(Discard(self.region.number, page, count))

    def _answer(self, asked: Message, present: bool) -> None:
        region = self.region
        if self._has_directory(asked.page):
            answer = replace(asked, kind=_PRESENT if present else _ABSENT, node=region.node)
            region.send(region.placement.directory(asked.page), answer)

    def _finish_step(self, ticket: int) -> None:
        self.unfinished[ticket] -= 1
        if not self.unfinished[ticket]:
            del self.unfinished[ticket]
            self.region.effects.append(Evicted(ticket))

    def abandon_requests(self) -> None:
        """Stop waiting for directories that will not answer."""
        for number, request in list(self.requests.items()):
            if not self._has_directory(request.page):
                del self.requests[number]
                self._finish_step(request.ticket)


class CopyRemoval:
    """One node's eviction of pages that have the same owner and copyset.

    It awaits the answers to `probe` first, and then the answer of the evicting node, which is `probe.node`.
    """

    def __init__(self, probe: Message, witnesses: list[int]) -> None:
        self.probe = probe
        self.runs = selected_runs(probe)
        self.awaiting = set(witnesses)
        #: The next owner, or the evicting node if it must keep its copies.
        self.keeper = witnesses[0]


class CopyRemovals:
    """The directory's part of eviction: removes nodes from copysets, but never the last one."""

    def __init__(self, region: SingleWriterRegion, recovery: Recovery) -> None:
        self.region = region
        self.recovery = recovery
        #: Page -> the removal that it is part of.
        self.busy: dict[int, CopyRemoval] = {}

    def handlers(self) -> Handlers:
        """Return the handlers of the messages to a directory."""
        return {Kind.EVICT: self.serve, Kind.PRESENT: self.answered, Kind.ABSENT: self.answered}

    def serve(self, message: Message) -> None:
        """Start to remove the copies of idle pages that other nodes may have, and refuse the rest."""
        table, bit = self.region.table, 1 << message.node
        refused: RunList = []
        groups: dict[tuple[int, int], RunList] = defaultdict(list)
        for run in selected_runs(message):
            for page, count in self.region.uniform_runs(*run):
                copyset = table.copysets.of(page)
                if self.region.is_busy(page) or not copyset & bit or copyset == bit:
                    refused.append((page, count))
                else:
                    groups[table.owner[page] - 1, copyset].append((page, count))
        for page, count, mask in _selections(refused):
            self.region.send(message.node, replace(message, kind=_KEEPER, page=page, count=count, value=mask))
        for (owner, copyset), runs in groups.items():
            witnesses = self._witnesses(message.node, owner, copyset)
            for page, count, mask in _selections(runs):
                self._start(replace(message, kind=_PROBE, page=page, count=count, value=mask), witnesses)

    def _witnesses(self, node: int, owner: int, copyset: int) -> list[int]:
        """Return the nodes that must confirm their copies (ordering rule 54).  The first is the keeper."""
        if node != owner:
            return [owner]
        return [other for other in nodes_in(copyset) if other != node]

    def _start(self, probe: Message, witnesses: list[int]) -> None:
        removal = CopyRemoval(probe, witnesses)
        for page, count in removal.runs:
            self.busy.update(dict.fromkeys(range(page, page + count), removal))
            self.region.set_busy(page, count, True)
        for node in witnesses:
            self.region.send(node, probe)

    def awaits(self, answer: Message) -> bool:
        """Return whether a PRESENT or ABSENT is due."""
        if (removal := self.busy.get(answer.page)) is None:
            return self.recovery.awaits(answer)
        probe = removal.probe
        return (probe.page, probe.count) == (answer.page, answer.count) and answer.node in removal.awaiting

    def answered(self, message: Message) -> None:
        """Record the answer to a PROBE or KEEPER.  Other answers belong to the recovery from a death."""
        if (removal := self.busy.get(message.page)) is None:
            self.recovery.answered(message)
            return
        evicting = removal.probe.node
        if message.kind == _ABSENT and message.node == evicting:
            for page, count in removal.runs:
                self.region.table.copysets.remove(slice(page, page + count), evicting)
        elif message.kind == _ABSENT:
            removal.keeper = evicting
        self._advance(removal, message.node)

    def _advance(self, removal: CopyRemoval, node: int) -> None:
        """Continue after a node has answered or died."""
        removal.awaiting.remove(node)
        if removal.awaiting:
            return
        evicting = removal.probe.node
        if node != evicting and evicting not in self.region.engine.dead:
            self.region.send(evicting, replace(removal.probe, kind=_KEEPER, node=removal.keeper))
            if removal.keeper != evicting:
                removal.awaiting = {evicting}
                for page, count in removal.runs:
                    self.region.table.owners[page : page + count] = removal.keeper + 1
                return
        self._end(removal)
        for run in removal.runs:
            self.recovery.replace_dead_owner(*run)

    def _end(self, removal: CopyRemoval) -> None:
        for page, count in removal.runs:
            self.region.set_busy(page, count, False)
            for each in range(page, page + count):
                del self.busy[each]

    def abandon_all(self) -> None:
        """Forget all removals, because the directory will be rebuilt."""
        for removal in dict.fromkeys(self.busy.values()):
            self._end(removal)

    def node_lost(self, node: int) -> None:
        """Stop waiting for a dead node, and no longer count on its copies."""
        for removal in dict.fromkeys(self.busy.values()):
            if removal.keeper == node:
                removal.keeper = removal.probe.node
            if node in removal.awaiting:
                self._advance(removal, node)
