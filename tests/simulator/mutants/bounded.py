"""Mutants of bounded staleness."""

from __future__ import annotations

from msgspec import structs

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.bounded import (
    BoundedDirectory,
    BoundedHolder,
    BoundedRegion,
    BoundedRequester,
    ExpiryTable,
)
from dsm.protocol.coherence.messages import Discard, Flag, Kind, SendPages, SetExpiry
from dsm.protocol.coherence.page_table.states import State
from simulator.bounded import BoundedNode, BoundedShape, BoundedTiming, BoundedTransfer, BoundedWorker
from simulator.cluster import Shape
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.mutants.sequential import answer_early, answer_once
from simulator.program import Style

mutant = Mutants()

_WRITE = int(Flag.WRITE)


class StopsOften(AlwaysFaults):
    """Managers, workers and whole nodes are stopped again and again."""

    choices = ((0, 0, 1),)

    def __init__(self, seed):
        super().__init__(seed)
        self.span = 500_000
        self.most = 8


class Slow(BoundedTiming):
    """Some messages take longer than a copy lasts."""

    __slots__ = ()

    def __init__(self, random):
        super().__init__(random)
        self.tail_chance = 0.3
        self.link_tail = 400_000


class Hot(BoundedShape):
    """Three nodes share one page."""

    @classmethod
    def draw(cls, random):
        options = RegionOptions(nbytes=4096, consistency="bounded", max_staleness_ns=400_000)
        return Shape(3, 2, 1, [RegionInfo(1, options, ADDRESS_LOW, (0, 1, 2))], 300)


class Watching(Style):
    """All threads read, and write now and then."""

    __slots__ = ()

    def __init__(self, random, pages):
        super().__init__(random, pages)
        self.weights = (1, 0, 0, 0, 0, 0)
        self.write_chance = 0.1
        self.think = 10_000


class Pinning(Watching):
    """All threads pin pages to read them."""

    __slots__ = ()

    def __init__(self, random, pages):
        super().__init__(random, pages)
        self.weights = (1, 0, 0, 0, 4, 0)


# -- rules 5 and 7: one transaction per page; protect, send, then discard -------------------------------


@mutant(5, breaks=BoundedDirectory.serve)
def second_token(serve, directory, message, page, count):
    """The directory gives a page to two writers at the same time."""
    if message.flags & _WRITE:
        for each in range(page, page + count):
            directory.busy.pop(each, None)
    serve(directory, message, page, count)


@mutant(7, breaks=BoundedHolder.lower)
def token_sent_before_protected(lower, holder, message):
    """A page moves to its next writer before every worker has lost write access."""
    lower(holder, message)
    answer_early(holder, message)


token_sent_before_protected.also(BoundedHolder._answer)(answer_once)


# -- rule 11: count the lifetime of a copy from its request -------------------------------------------------


@mutant(11, breaks=BoundedRequester.install)
def expiry_from_arrival(install, requester, message):
    """The lifetime of a copy is counted from its arrival."""
    request = requester.requests.get(message.request)
    if request is not None and not message.flags & _WRITE:
        now = requester.region.engine.now
        request.first_sent = request.last_sent = now
        message = structs.replace(message, value=now)
    install(requester, message)


@mutant(11, breaks=BoundedRequester.install, timing=Slow, shape=Hot, style=Watching)
def expiry_from_last_attempt(install, requester, message):
    """The lifetime is counted from the last attempt although an earlier one was answered."""
    request = requester.requests.get(message.request)
    if request is not None:
        message = structs.replace(message, value=request.last_sent)
    install(requester, message)


@mutant(11, breaks=ExpiryTable.expire, faults=StopsOften)
def expired_discarded(expire, table, page, end):
    """The frame of an expired copy is discarded although a worker may still read it."""
    region = table.error.__self__
    for each in range(page, end):
        before = table.state[each]
        expire(table, each, each + 1)
        if before == State.SHARED and table.state[each] == State.INVALID:
            region.effects.append(Discard(region.number, each, 1))


@mutant(11, breaks=BoundedWorker.look, faults=StopsOften, shape=Hot, style=Watching)
def ended_by_the_manager(look, worker, due):
    """Only the manager, which may be stopped, ends access to expired copies."""
    worker.node.post((lambda _: look(worker, due), due))


@mutant(breaks=ExpiryTable.expire)
def never_expired(expire, table, page, end):
    """The manager treats an expired copy as present."""


@mutant(breaks=BoundedNode.do_set_expiry)
def expiry_too_late(do_set_expiry, node, effect):
    """The manager publishes expiries that are too late by the maximum staleness."""
    late = effect.expiry + node.live(effect.region, effect).staleness
    do_set_expiry(node, SetExpiry(effect.region, effect.page, effect.count, late))


@mutant(breaks=BoundedWorker.note)
def expiry_ignored(note, worker, end):
    """No thread watches the expiries."""


@mutant(breaks=BoundedWorker.look)
def looked_once(look, worker, due):
    """Only the first expiry is watched."""
    worker.note = lambda end: None
    look(worker, due)
    del worker.note


@mutant(breaks=BoundedWorker.wanted)
def expired_mapped(wanted, worker, region, page):
    """The fault handler maps a page that has expired."""
    return region.home.wanted[page]


@mutant(breaks=(BoundedRegion, "pins_for_writing"), timing=Slow, shape=Hot, style=Pinning)
def pinned_copy(pins_for_writing):
    """A pin for reading holds a copy that expires."""
    return False


# -- one writer, which serves the readers -------------------------------------------------------------------


@mutant(breaks=BoundedRequester._repeat, faults=AlwaysFaults)
def never_asked_again(repeat, requester, number, request, page, count):
    """A request that was lost with a node is not repeated."""
    request.last_sent = requester.region.engine.now


@mutant(breaks=BoundedHolder._start)
def token_kept(start, holder, revocation):
    """The previous writer keeps writing."""
    holder._answer(revocation)


def serve_without_token(revoke, holder, message):
    """Answer readers from a frame that this node does not own."""
    if message.flags & _WRITE:
        revoke(holder, message)
    elif message.node != holder.region.node:
        data = structs.replace(message, kind=int(Kind.DATA))
        holder.region.effects.append(SendPages(message.node, data, live=True))


@mutant(breaks=BoundedDirectory._record)
def served_without_token(record, directory, node, page, count, exclusive):
    """The directory sends readers to a previous owner, which serves them."""
    if not directory.region.table.owner[page]:
        record(directory, node, page, count, exclusive)


served_without_token.also(BoundedHolder.revoke)(serve_without_token)


@mutant(breaks=BoundedDirectory.serve)
def served_while_it_leaves(serve, directory, message, page, count):
    """The directory sends readers to an owner that is sending the page to the next one."""
    if message.flags & _WRITE or page not in directory.busy:
        serve(directory, message, page, count)
    else:
        directory._start(message, page, count)


served_while_it_leaves.also(BoundedHolder.revoke)(serve_without_token)


@mutant(breaks=BoundedDirectory._start)
def token_without_contents(start, directory, message, page, count):
    """A reader becomes the writer without getting the current contents."""
    if message.flags & _WRITE:
        directory.region.table.copysets.add(slice(page, page + count), 1 << message.node)
        message = structs.replace(message, flags=message.flags | int(Flag.HAVE))
    start(directory, message, page, count)


@mutant(breaks=BoundedNode.end)
def raised_before_stored(end, node, transfer):
    """Workers may read a page before its contents are in the frame."""
    if transfer.sender.number in node.closed:
        return
    runs = node.engine.wanted_runs(transfer.message)
    node.engine.received(transfer.message, node.world.now)

    def store(_):
        frames = node.regions[transfer.message.region].frames
        for first, count in runs:
            for page in range(first, first + count):
                frames[page][:] = transfer.payload[page - transfer.message.page]

    node.world.after(20_000, store)


@mutant(breaks=BoundedNode.do_send_pages)
def answered_from_memory(do_send_pages, node, effect):
    """The owner sends a reader the same contents as an earlier one."""
    if not effect.live or effect.node in node.closed or not node.network.reaches(effect.node):
        do_send_pages(node, effect)
        return
    kept = vars(node).setdefault("kept", {})
    message = effect.message
    link = node.network.link(node.number, effect.node)
    transfer = BoundedTransfer(link.sender, link.receiver, message, node.live(message.region, effect))
    for at, page in enumerate(range(message.page, message.page + message.count)):
        transfer.payload[at] = list(kept.setdefault((message.region, page), transfer.payload[at]))
    link.send_transfer(transfer)
