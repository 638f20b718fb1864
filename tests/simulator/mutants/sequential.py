"""Mutants of sequential consistency, and of the mechanisms that all models share."""

from __future__ import annotations

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.hold import HoldTimes
from dsm.protocol.coherence.messages import Discard, Flag, Kind, Level, Lower, Message
from dsm.protocol.coherence.page_table.states import PENDING, State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.sequential.serving import Directory, Holder
from dsm.protocol.coherence.sequential.transactions import DirectoryTransaction
from simulator.cluster import Shape
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.network import SimulatedLink
from simulator.node import SimulatedNode
from simulator.program import ProgramCall, Style
from simulator.thread import Thread
from simulator.worker import LEVEL, LOCKED, PINNED, SERVICE_RUN, SimulatedWorker
from simulator.world import SlowPages

mutant = Mutants()

#: How often a mutant that loses messages does so.
RARELY = 0.05
#: The original methods, for mutants that call one in place of another.
answer, acknowledge = Holder._answer, SimulatedWorker.acknowledge
begin_lower, finish_lower = SimulatedNode.begin_lower, SimulatedNode.finish_lower


class Crashes(AlwaysFaults):
    """Nodes crash in every seed, and waits have no deadline."""

    choices = ((1, 0, 0), (1, 1, 0))

    def __init__(self, seed):
        super().__init__(seed)
        self.timeout_ticks = None
        self.most = 4


class Cuts(Crashes):
    """Links are cut in every seed.  Some heal; others last until a living node is declared dead."""

    choices = ((0, 1, 0),)


class Stops(AlwaysFaults):
    """Processes are stopped for longer than a wait may last."""

    choices = ((0, 0, 1),)

    def __init__(self, seed):
        super().__init__(seed)
        self.timeout_ticks = 1
        self.age_interval = 1_000_000
        self.most = 4


class OneBlock(Shape):
    """Three or four nodes share one region, which fits into one block of read-ahead."""

    @classmethod
    def draw(cls, random):
        nodes = random.choice((3, 4))
        options = RegionOptions(nbytes=24 * 4096, home=random.randrange(nodes))
        return Shape(nodes, 2, 1, [RegionInfo(1, options, ADDRESS_LOW, tuple(range(nodes)))], 40)


class Windows(Style):
    """All threads read ahead in pages that others write."""

    def __init__(self, random, pages):
        super().__init__(random, pages)
        self.weights = (8, 0, 1, 0, 0, 0)
        self.write_chance = 0.5
        self.scan_pages = self.hot = min(pages, 24)
        self.hot_chance = 1.0
        self.think = 10_000


def store_payload(node, transfer):
    """Store a payload in the frames, even if they are not waiting for it."""
    frames = node.regions[transfer.message.region].frames
    for page, words in enumerate(transfer.payload, transfer.message.page):
        frames[page][:] = words


# -- rule 1: an invalidation voids the data in flight ------------------------------------------------------


@mutant(1, breaks=Requester.install)
def voided_installed(install, requester, message):
    """A fetch that an invalidation voided is installed."""
    request = requester.requests.get(message.request)
    if request is not None:
        for page in range(message.page, message.page + message.count):
            if not request.awaits(page):
                requester.region.table.state[page] = State.AHEAD
    install(requester, message)


@voided_installed.also(Requester.live_runs)
def _(live_runs, requester, message):
    return [(message.page, message.count)] if message.request in requester.requests else []


@mutant(1, breaks=SimulatedNode.end, timing=SlowPages, style=Windows, shape=OneBlock)
def late_bytes_stored(end, node, transfer):
    """The last bytes of a voided fetch still go into the frame."""
    if transfer.accepted:
        store_payload(node, transfer)
    end(node, transfer)


@mutant(1, breaks=SimulatedNode.end, timing=SlowPages, style=Windows, shape=OneBlock)
def late_bytes_of_local_void(end, node, transfer):
    """The last bytes still go into the frame if this node's own directory voided the fetch."""
    if transfer in vars(node).get("direct", ()):
        node.direct.remove(transfer)
        store_payload(node, transfer)
    end(node, transfer)


@late_bytes_of_local_void.also(SimulatedNode.header)
def _(header, node, transfer):
    header(node, transfer)
    if transfer.accepted:
        vars(node).setdefault("direct", set()).add(transfer)


@late_bytes_of_local_void.also(SimulatedNode._message)
def _(handle, node, what):
    handle(node, what)
    if isinstance(what[1], Message) and what[1].kind == Kind.INVALIDATE:
        direct = vars(node).setdefault("direct", set())
        direct.difference_update([each for each in direct if not node.engine.accepts(each.message)])


# -- rule 5: one transaction per page ---------------------------------------------------------------------


@mutant(5, breaks=Directory._start)
def transaction_closed_early(start, directory, message, page, count):
    """The directory takes the next request before the requester has installed the page."""
    start(directory, message, page, count)
    transaction = directory.busy.get(page)
    if isinstance(transaction, DirectoryTransaction) and not transaction.awaiting:
        directory._complete(transaction)


@transaction_closed_early.also(Directory.invalidated)
def _(invalidated, directory, message):
    transaction = directory._find(message.page, message.count, "INVALIDATED")
    invalidated(directory, message)
    if not transaction.awaiting:
        directory._complete(transaction)


@transaction_closed_early.also(Directory.sent)
def _(sent, directory, page, count):
    pass


@transaction_closed_early.also(Directory.confirm)
def _(confirm, directory, message):
    pass


@mutant(5, breaks=Directory.serve)
def second_transaction(serve, directory, message, page, count):
    """The directory starts a second transaction for a page."""
    for run, pages in directory.region.table.directory_runs(page, count):
        directory._start(message, run, pages)


@second_transaction.also(Directory.confirm)
def _(confirm, directory, message):
    if all(page in directory.busy for page in range(message.page, message.page + message.count)):
        confirm(directory, message)


@mutant(5, breaks=Directory._start)
def stale_upgrade(start, directory, message, page, count):
    """A node that has lost its copy gets a write grant without the data."""
    if message.flags & Flag.HAVE:
        for each in range(page, page + count):
            directory.region.table.copysets.add(slice(each, each + 1), 1 << message.node)
    start(directory, message, page, count)


#: The revocations that `answer_early` has answered, and whose workers are still losing access.
_answered_early: set[tuple[Holder, Message]] = set()


def answer_early(holder, message):
    answer(holder, message)
    _answered_early.add((holder, message))


def answer_once(answer, holder, message):
    if (holder, message) in _answered_early:
        _answered_early.remove((holder, message))
    else:
        answer(holder, message)


@mutant(5, breaks=Holder.lower)
def invalidated_too_early(lower, holder, message):
    """A node acknowledges an invalidation before its workers have acknowledged theirs."""
    lower(holder, message)
    if message.kind == Kind.INVALIDATE:
        answer_early(holder, message)


invalidated_too_early.also(Holder._answer)(answer_once)


@mutant(breaks=Directory.confirm)
def forgotten_reader(confirm, directory, message):
    """The directory does not add a reader to the copyset."""
    asked = directory._find(message.page, message.count, "CONFIRM").message
    table = directory.region.table
    before = table.copysets.word[message.page]
    confirm(directory, message)
    if not asked.flags & Flag.WRITE and before:
        for page in range(message.page, message.page + message.count):
            table.copysets.word[page] = before


@mutant(breaks=Directory.ahead)
def forgotten_read_ahead(ahead, directory, message):
    """The directory does not add a node that reads ahead to the copyset."""
    table = directory.region.table
    pages = range(message.page, message.page + message.count)
    before = [table.copysets.word[page] for page in pages]
    ahead(directory, message)
    for page, copyset in zip(pages, before, strict=True):
        if copyset:
            table.copysets.word[page] = copyset


@mutant(breaks=Directory.ahead)
def read_ahead_of_busy(ahead, directory, message):
    """The directory serves a read-ahead of a page that is in a transaction."""
    busy, directory.busy = directory.busy, {}
    ahead(directory, message)
    directory.busy = busy


@mutant(breaks=Directory.confirm)
def forgotten_owner(confirm, directory, message):
    """After a write, the directory still names the old owner."""
    table = directory.region.table
    before = table.owner[message.page]
    confirm(directory, message)
    if before:
        for page in range(message.page, message.page + message.count):
            table.owner[page] = before


# -- rules 6 and 7: freeze a frame while it is sent; protect, send, then discard ---------------------------


@mutant(6, 7, breaks=Holder.lower)
def sent_before_protected(lower, holder, message):
    """A frame is sent before every worker has lost write access."""
    lower(holder, message)
    if message.kind == Kind.FETCH:
        answer_early(holder, message)


sent_before_protected.also(Holder._answer)(answer_once)


@mutant(6, breaks=SimulatedNode.do_discard)
def punched_while_sending(do_discard, node, effect):
    """A frame is discarded before its last byte has left."""
    frames = node.live(effect.region, effect)
    for page in range(effect.page, effect.page + effect.count):
        frames.destroy(page)


@mutant(7, breaks=Holder.lower)
def punched_too_early(lower, holder, message):
    """A frame is discarded before every worker has lost its access."""
    lower(holder, message)
    if message.kind == Kind.INVALIDATE:
        region = holder.region
        region.effects.append(Discard(region.number, message.page, message.count))


# -- rule 9: the first claim of a page is final -------------------------------------------------------------


@mutant(9, breaks=Directory._start)
def claimed_twice(start, directory, message, page, count):
    """Two nodes get a page as untouched."""
    table = directory.region.table
    untouched = table.owner[page] == 0
    start(directory, message, page, count)
    if untouched:
        for each in range(page, page + count):
            table.owner[each] = 0
            table.copysets.word[each] = 0


# -- rule 10: write the wanted table, then read the applied tables -------------------------------------------


@mutant(10, breaks=SimulatedNode.begin_lower)
def applied_read_first(_, node, effect):
    """The manager reads the applied tables before it writes the wanted table."""
    finish_lower(node, effect)


@applied_read_first.also(SimulatedNode.finish_lower)
def _(_, node, effect):
    begin_lower(node, effect)


@mutant(10, breaks=SimulatedNode.finish_lower)
def page_lock_overlooked(finish_lower, node, effect):
    """The manager does not ask a worker that has locked the page and is about to map it."""
    locked = []
    for region in node.regions[effect.region].workers:
        for page in range(effect.page, effect.page + effect.count):
            if region.applied[page] & LOCKED:
                region.applied[page] &= ~LOCKED & 0xFF
                locked.append((region, page))
    finish_lower(node, effect)
    for region, page in locked:
        region.applied[page] |= LOCKED


@mutant(10, breaks=Thread._woken)
def grant_after_revocation(woken, thread, argument):
    """The fault handler reads the wanted level before it locks the page."""
    if not isinstance(thread.program[thread.position], ProgramCall):
        thread.seen = thread._region().home.wanted[thread._page]
    woken(thread, argument)


@grant_after_revocation.also(Thread._granted)
def _(granted, thread, argument):
    thread._take(thread.seen)


@mutant(10, breaks=Thread._lock)
def handler_without_lock(lock, thread, then):
    """The fault handler does not wait for the page lock."""
    thread.world.after(thread.world.pause(), then)


@mutant(10, breaks=SimulatedWorker._lock)
def service_without_lock(lock, worker, argument):
    """The service thread does not wait for page locks."""
    _, _, page, count = worker.commands[0]
    worker._run = [(worker._cursor, min(page + count, worker._cursor + SERVICE_RUN))]
    worker.world.after(worker.world.pause(), worker._read)


@mutant(breaks=Thread._neighbour)
def neighbours_without_lock(neighbour, thread, region, page):
    """The fault handler maps neighbouring pages without locking them."""
    wanted = region.home.wanted[page]
    applied = region.applied[page]
    if applied & PINNED or applied & LEVEL >= wanted & LEVEL:
        return False
    thread._held.append((page, wanted & LEVEL))
    return True


@mutant(breaks=SimulatedWorker._begin)
def service_early(begin, worker, argument):
    """The service thread acknowledges a command before it has obeyed."""
    acknowledge(worker, worker.commands[0][0])
    begin(worker, argument)


@service_early.also(SimulatedWorker.acknowledge)
def _(acknowledge, worker, sequence):
    pass


# -- rule 12: only node 0 declares nodes dead ----------------------------------------------------------------


@mutant(12, breaks=SimulatedNode.suspect, faults=Cuts)
def acts_on_suspicion(suspect, node, number):
    """A node recovers the pages of a silent node before node 0 has declared it dead."""
    node.post((node.lost, number))


@mutant(12, breaks=SimulatedNode.close, faults=Cuts)
def dead_still_heard(close, node, number):
    """A node accepts messages from a node that was declared dead."""


# -- recovery of the pages of a dead node --------------------------------------------------------------------


@mutant(breaks=Directory._abandon, faults=Crashes)
def dead_requester_kept(abandon, directory, transaction):
    """The directory does not end the transaction of a dead requester."""


@mutant(breaks=Directory.node_lost, faults=Crashes)
def dead_holder_awaited(node_lost, directory, node, withdraw):
    """The directory waits for the acknowledgement of a dead holder."""
    for each in directory.busy.values():
        if isinstance(each, DirectoryTransaction) and each.awaiting >> node & 1:
            each.awaiting |= 1 << 63
    node_lost(directory, node, withdraw)


@mutant(breaks=Directory.node_lost, faults=Crashes)
def dead_holder_remembered(node_lost, directory, node, withdraw):
    """A dead node stays in the copysets."""
    table = directory.region.table
    before = [table.copysets.of(page) >> node & 1 for page in range(table.pages)]
    node_lost(directory, node, withdraw)
    for page, had_copy in enumerate(before):
        if had_copy and 0 < table.owner[page] < LOST:
            table.copysets.add(slice(page, page + 1), 1 << node)


@mutant(breaks=Directory._search, faults=Crashes)
def lost_taken_for_fresh(search, directory, page, count, dead):
    """A page that was lost with its owner is granted as untouched."""
    table = directory.region.table
    if table.copysets.word[page]:
        search(directory, page, count, dead)
    else:
        for each in range(page, page + count):
            table.owner[each] = 0


@mutant(breaks=Directory._search, faults=Crashes)
def elected_unasked(search, directory, page, count, dead):
    """A node of the copyset becomes the owner without being asked whether its copy has arrived."""
    table = directory.region.table
    copyset = table.copysets.of(page)
    if not copyset:
        search(directory, page, count, dead)
        return
    for each in range(page, page + count):
        table.owner[each] = (copyset & -copyset).bit_length()


@mutant(breaks=Directory._search, faults=Crashes)
def copy_overlooked(search, directory, page, count, dead):
    """A page counts as lost although a living node has a copy."""
    directory.region.table.lose(page, count, dead)


@mutant(breaks=Requester.void_request, faults=Crashes)
def void_ignored(void_request, requester, message):
    """A requester keeps waiting for data from a dead node."""


@mutant(breaks=Requester.void_request, faults=Cuts, timing=SlowPages)
def installed_denied(void_request, requester, message):
    """A requester reports a page as absent although it has installed it."""
    if message.request in requester.requests:
        void_request(requester, message)
        return
    region = requester.region
    absent = Message(Kind.ABSENT, region.number, message.page, message.count, message.request, region.node)
    region.send(region.placement.directory(message.page), absent)


@mutant(breaks=Holder._abandon_ahead, faults=Crashes)
def read_ahead_of_the_dead(abandon_ahead, holder, page, end):
    """A node keeps waiting for a read-ahead from a dead node."""


@mutant(breaks=Holder.locate, faults=Crashes)
def present_unchecked(locate, holder, message):
    """A node reports a page as present although it has not arrived."""
    region = holder.region
    present = Message(Kind.PRESENT, message.region, message.page, message.count, message.request, region.node)
    region.send(region.placement.directory(message.page), present)


# -- every wait ends -----------------------------------------------------------------------------------------


@mutant(breaks=Requester.expire_waits, faults=Stops)
def timeout_forgets_request(expire_waits, requester, age):
    """A wait that times out cancels the request, although its answer will come."""
    late = [page for page, waits in requester.waiting.items() if any(wait.age <= age for wait in waits)]
    expire_waits(requester, age)
    table = requester.region.table
    for number, request in list(requester.requests.items()):
        if request.page in late and not request.speculative:
            del requester.requests[number]
            for page in range(request.page, request.page + request.count):
                if table.state[page] in PENDING:
                    table.transition("abandon", page, 1)


@mutant(breaks=Requester.expire_waits, faults=Stops)
def no_deadline(expire_waits, requester, age):
    """A wait does not time out."""


@mutant(breaks=Requester._serve_page)
def waiter_forgotten(serve_page, requester, page):
    """Only one of the threads that wait for a page is woken."""
    requester.waiting[page] = requester.waiting[page][:1]
    serve_page(requester, page)


@mutant(breaks=SimulatedNode.do_wake)
def wake_lost(do_wake, node, effect):
    """The manager forgets to wake a thread."""
    if node.world.random.random() > RARELY:
        do_wake(node, effect)


@mutant(breaks=SimulatedWorker.acknowledge)
def acknowledgement_lost(acknowledge, worker, sequence):
    """The acknowledgement of a worker is lost."""
    if worker.world.random.random() > RARELY:
        acknowledge(worker, sequence)


@mutant(breaks=SimulatedNode.do_send)
def invalidated_lost(do_send, node, effect):
    """An INVALIDATED message is lost."""
    if effect.message.kind != Kind.INVALIDATED or node.world.random.random() > RARELY:
        do_send(node, effect)


@mutant(breaks=HoldTimes.until)
def no_hold(until, hold, page, count, now):
    """Pages have no hold time, so instructions that need two pages never finish."""
    return 0


# -- the order of revocations, grants and messages -----------------------------------------------------------


@mutant(64, breaks=Holder._follows_another)
def demands_out_of_order(follows_another, holder, revocation):
    """A revocation overtakes an earlier one for the same page."""
    return False


@mutant(breaks=Holder.is_pinned)
def pins_ignored(is_pinned, holder, page, count, takes_all):
    """A pinned page is taken away."""
    return False


@mutant(breaks=SimulatedNode.do_send)
def skipped_invalidation(do_send, node, effect):
    """An invalidation is not sent, but counts as acknowledged."""
    message = effect.message
    if message.kind == Kind.INVALIDATE:
        done = (Kind.INVALIDATED, message.region, message.page, message.count, message.request, effect.node)
        node.deliver((effect.node, Message(*done)))
    else:
        do_send(node, effect)


@mutant(breaks=SimulatedNode.header)
def granted_before_complete(header, node, transfer):
    """A page is granted when only the header of its data has arrived."""
    header(node, transfer)
    if transfer.accepted:
        node.engine.received(transfer.message, node.world.now)


@granted_before_complete.also(SimulatedNode.end)
def _(end, node, transfer):
    if transfer.accepted:
        store_payload(node, transfer)
    else:
        end(node, transfer)


@mutant(breaks=SimulatedNode.finish_lower)
def lower_not_awaited(finish_lower, node, effect):
    """The manager does not wait until its workers have lost their access."""
    finish_lower(node, effect)
    if node.lowering.pop(effect.token, None):
        node.inbox.append((node.lowered, effect.token))


def _keep_reading(effect):
    level = max(effect.level, Level.READ)
    return Lower(effect.region, effect.page, effect.count, level, effect.token)


@mutant(breaks=SimulatedNode.begin_lower)
def lower_not_far_enough(begin_lower, node, effect):
    """The former owner of a page keeps read access."""
    begin_lower(node, _keep_reading(effect))


@lower_not_far_enough.also(SimulatedNode.finish_lower)
def _(finish_lower, node, effect):
    finish_lower(node, _keep_reading(effect))


@lower_not_far_enough.also(SimulatedNode.do_discard)
def _(do_discard, node, effect):
    pass


@mutant(breaks=SimulatedLink.send)
def link_reorders(send, link, message):
    """Messages overtake each other on one link."""
    link._arrival = 0
    send(link, message)


@link_reorders.also(SimulatedLink.send_transfer)
def _(send_transfer, link, transfer):
    link._arrival = 0
    send_transfer(link, transfer)
