"""Mutants of sequential consistency, and of the mechanisms that all models share."""

from __future__ import annotations

from msgspec.structs import replace

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.messages import Kind, Level, Lower, Message
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.sequential.recovery import Recovery
from dsm.protocol.coherence.waits import Waits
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
acknowledge = SimulatedWorker.acknowledge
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


mutant.in_c(
    "voided-installed", "A fetch that an invalidation voided is installed", (1,),
    "if (in_flight) dsm_void_read_ahead(protocol, asked);",
    "if (in_flight == asked->count) memset(region->states + asked->page, READING_AHEAD, in_flight);",
)  # fmt: skip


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


mutant.in_c(
    "transaction-closed-early",
    "The directory takes the next request before the requester has installed the page", (5,),
    "tell(protocol, region, owner, derived(&transaction->asked, FETCH, flags));",
    r"\g<0> complete(protocol, region, transaction);",
    "data.flags |= MUST_CONFIRM;", ";",
    "dsm_take_confirm(protocol, region, asked);", ";",
)  # fmt: skip


mutant.in_c(
    "second-transaction", "The directory starts a second transaction for a page", (5,),
    "if (!(region->marks[request->page] & DSM_IS_BUSY))",
    "if (request->kind == GET || !(region->marks[request->page] & DSM_IS_BUSY))",
)  # fmt: skip


mutant.in_c(
    "stale-upgrade", "A node that has lost its copy gets a write grant without the data", (5,),
    "get->flags & HAVE && has_node(copyset, get->node)", "get->flags & HAVE",
)  # fmt: skip


def answers_early(kind):
    """Return the changes with which a holder answers before its workers have lost access."""
    return (
        "uint64_t token = ++protocol->last_token;",
        rf"\g<0> if (asked->kind == {kind}) answer(protocol, region, asked);",
        "answer(protocol, region, asked); if (takes_all(asked))", rf"if (asked->kind != {kind}) \g<0>",
    )  # fmt: skip


mutant.in_c(
    "invalidated-too-early",
    "A node acknowledges an invalidation before its workers have acknowledged theirs", (5,),
    *answers_early("INVALIDATE"),
)  # fmt: skip


mutant.in_c(
    "forgotten-reader", "The directory does not add a reader to the copyset", (),
    "(asked->flags & WRITE ? dsm_enter_writer : enter_reader)", "if (asked->flags & WRITE) dsm_enter_writer",
)  # fmt: skip


mutant.in_c(
    "forgotten-read-ahead", "The directory does not add a node that reads ahead to the copyset", (),
    "if (!is_bounded(region)) enter_reader(region, run);", "",
)  # fmt: skip


mutant.in_c(
    "read-ahead-of-busy", "The directory serves a read-ahead of a page that is in a transaction", (),
    "decline_busy(protocol, region, request);", "serve_idle(protocol, region, request);",
)  # fmt: skip


mutant.in_c(
    "forgotten-owner", "After a write, the directory still names the old owner", (),
    "region->owners[page] = (uint16_t)(asked->node + 1);", r"if (!region->owners[page]) \g<0>",
)  # fmt: skip


# -- rules 6 and 7: freeze a frame while it is sent; protect, send, then discard ---------------------------


mutant.in_c(
    "sent-before-protected", "A frame is sent before every worker has lost write access", (6, 7),
    *answers_early("FETCH"),
)  # fmt: skip


@mutant(6, breaks=SimulatedNode.do_discard)
def punched_while_sending(do_discard, node, effect):
    """A frame is discarded before its last byte has left."""
    frames = node.live(effect.region, effect)
    for page in range(effect.page, effect.page + effect.count):
        frames.destroy(page)


mutant.in_c(
    "punched-too-early", "A frame is discarded before every worker has lost its access", (7,),
    "*APPEND(protocol->revocations) =",
    r"if (asked->kind == INVALIDATE) perform(protocol, DSM_DO_DISCARD, 0, region, asked); \g<0>",
)  # fmt: skip


# -- rule 9: the first claim of a page is final -------------------------------------------------------------


mutant.in_c(
    "claimed-twice", "Two nodes get a page as untouched", (9,),
    "dsm_enter_writer(region, run);", "",
)  # fmt: skip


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


@mutant(43, breaks=Recovery._abandon, faults=Crashes)
def dead_requester_kept(abandon, recovery, transaction):
    """The directory does not end the transaction of a dead requester."""


@mutant(43, breaks=Recovery._continue, faults=Crashes)
def dead_holder_awaited(resume, recovery, transaction, dead):
    """The directory waits for the acknowledgement of a dead holder."""
    if dead not in transaction.awaiting:
        resume(recovery, transaction, dead)


@mutant(breaks=Recovery.node_lost, faults=Crashes)
def dead_holder_remembered(node_lost, recovery, node):
    """A dead node stays in the copysets."""
    table = recovery.region.table
    before = [table.copysets.of(page) & 1 << node for page in range(table.pages)]
    node_lost(recovery, node)
    for page, bit in enumerate(before):
        if 0 < table.owner[page] < LOST:
            table.copysets.assign(page, 1, table.copysets.of(page) | bit)


@mutant(44, breaks=Recovery.search, faults=Crashes)
def lost_taken_for_fresh(search, recovery, page, count, dead):
    """A page that was lost with its owner is granted as untouched."""
    table = recovery.region.table
    if table.copysets.of(page):
        search(recovery, page, count, dead)
    else:
        for each in range(page, page + count):
            table.owner[each] = 0


@mutant(44, breaks=Recovery.search, faults=Crashes)
def elected_unasked(search, recovery, page, count, dead):
    """A node of the copyset becomes the owner without being asked whether its copy has arrived."""
    table = recovery.region.table
    copyset = table.copysets.of(page)
    if not copyset:
        search(recovery, page, count, dead)
        return
    for each in range(page, page + count):
        table.owner[each] = (copyset & -copyset).bit_length()


@mutant(44, breaks=Recovery.search, faults=Crashes)
def copy_overlooked(search, recovery, page, count, dead):
    """A page counts as lost although a living node has a copy."""
    recovery.region.table.lose(page, count, dead)


@mutant(43, breaks=Recovery.void_request, faults=Crashes)
def void_ignored(void_request, recovery, message):
    """A requester keeps waiting for data from a dead node."""


@mutant(breaks=Recovery.void_request, faults=Cuts, timing=SlowPages)
def installed_denied(void_request, recovery, message):
    """A requester reports a page as absent although it has installed it."""
    region = recovery.region
    if region.open_runs(message):
        void_request(recovery, message)
    else:
        region.send(region.placement.directory(message.page), replace(message, kind=Kind.ABSENT))


@mutant(breaks=Recovery._abandon_ahead, faults=Crashes)
def read_ahead_of_the_dead(abandon_ahead, recovery, pages):
    """A node keeps waiting for a read-ahead from a dead node."""


@mutant(44, breaks=Recovery.locate, faults=Crashes)
def present_unchecked(locate, recovery, message):
    """A node reports a page as present although it has not arrived."""
    region = recovery.region
    present = Message(Kind.PRESENT, message.region, message.page, message.count, message.request, region.node)
    region.send(region.placement.directory(message.page), present)


# -- every wait ends -----------------------------------------------------------------------------------------


@mutant(45, breaks=Waits.expire, faults=Stops)
def timeout_forgets_request(expire, waits, age):
    """A wait that times out cancels the request, although its answer will come."""
    late = waits.overdue_pages(age)
    expire(waits, age)
    for asked in waits._region.requests():
        if asked.page in late and asked.kind == Kind.GET:
            waits._region.abandon(asked)


@mutant(breaks=Waits.expire, faults=Stops)
def no_deadline(expire, waits, age):
    """A wait does not time out."""


mutant.in_c(
    "waiter-forgotten", "Only one of the threads that wait for a page is woken", (),
    "REMOVE(all->at, all->count, &all->at[i]);",
    "uint64_t page = all->at[i].page; REMOVE_IF(it, *all, it->page == page);",
)  # fmt: skip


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


mutant.in_c(
    "no-hold", "Pages have no hold time, so instructions that need two pages never finish", (42,),
    "|| dsm_is_held(protocol, request)", "",
)  # fmt: skip


# -- the order of revocations, grants and messages -----------------------------------------------------------


mutant.in_c(
    "demands-out-of-order", "A revocation overtakes an earlier one for the same page", (64,),
    "if (follows_revocation(protocol, region, request, position)) return false;", "",
)  # fmt: skip


mutant.in_c(
    "pins-ignored", "A pinned page is taken away", (41,),
    "is_pinned(region, request) ||", "",
)  # fmt: skip


mutant.in_c(
    "unfinished-pin-not-told", "A pin counts the pages that its node is losing", (41,),
    "if (region->is_watched) ask_python(protocol, derived(asked, DSM_PAGES_CHANGED, 0));", "",
    "if (is_inside &&", "if (!pin->is_unfinished && is_inside &&",
)  # fmt: skip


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
        node.engine.message(transfer.message, node.world.now)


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
