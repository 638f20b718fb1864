"""Mutants of bounded staleness."""

from __future__ import annotations

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.messages import SetExpiry
from simulator.bounded import BoundedNode, BoundedShape, BoundedTiming, BoundedTransfer, BoundedWorker
from simulator.cluster import Shape
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants
from simulator.mutants.sequential import answers_early
from simulator.program import Style

mutant = Mutants()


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


mutant.in_c(
    "second-token", "The directory gives a page to two writers at the same time", (5,),
    "if (!(region->marks[request->page] & DSM_IS_BUSY))",
    "if (request->flags & WRITE || !(region->marks[request->page] & DSM_IS_BUSY))",
)  # fmt: skip


mutant.in_c(
    "token-sent-before-protected",
    "A page moves to its next writer before every worker has lost write access", (7,),
    *answers_early("FETCH"),
)  # fmt: skip


# -- rule 11: count the lifetime of a copy from its request -------------------------------------------------


mutant.in_c(
    "expiry-from-arrival", "The lifetime of a copy is counted from its arrival", (11,),
    "0 : sent_at(request, pages) +", "0 : protocol->now +",
    "return is_copy &&", "return false &&",
)  # fmt: skip


mutant.in_c(
    "expiry-from-last-attempt",
    "The lifetime is counted from the last attempt although an earlier one was answered", (11,),
    "answer->value ? answer->value : request->first_sent", "request->last_sent",
    timing=Slow, shape=Hot, style=Watching,
)  # fmt: skip


mutant.in_c(
    "expired-discarded",
    "The frame of an expired copy is discarded although a worker may still read it", (11,),
    "protocol->taken[event] |= taken;",
    r"\g<0> if (event == DSM_EXPIRE && !*states) perform(protocol, DSM_DO_DISCARD, 0, region, ONE_PAGE);",
    "bool dsm_transition(", r"\n#define ONE_PAGE &(message_t){.page = page, .count = 1}\n\g<0>",
    faults=StopsOften,
)  # fmt: skip


@mutant(11, breaks=BoundedWorker.look, faults=StopsOften, shape=Hot, style=Watching)
def ended_by_the_manager(look, worker, due):
    """Only the manager, which may be stopped, ends access to expired copies."""
    worker.node.post((lambda _: look(worker, due), due))


mutant.in_c(
    "never-expired", "The manager treats an expired copy as present", (),
    "const uint8_t *next = protocol->transitions[event];", r"\g<0> if (event == DSM_EXPIRE) return true;",
)  # fmt: skip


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


mutant.in_c(
    "never-asked-again", "A request that was lost with a node is not repeated", (),
    "tell(protocol, region, dsm_directory_of(region->placement, again.page), again);", "",
    faults=AlwaysFaults,
)  # fmt: skip


mutant.in_c(
    "token-kept", "The previous writer keeps writing", (),
    "(needs_lowering ? begin_revocation : answer)", "answer",
)  # fmt: skip


#: A holder answers readers from a frame that it does not own.
_SERVES_WITHOUT_TOKEN = (
    'fail(protocol, asked, "node {node} requested copies of pages {page}+{count}, '
    'which this node cannot send");',
    "if (asked->node != protocol->node) perform(protocol, DSM_DO_SEND_COPY, asked->node, region, &data);",
)


mutant.in_c(
    "served-without-token", "The directory sends readers to a previous owner, which serves them", (),
    "region->owners[page] = (uint16_t)(asked->node + 1);", r"if (!region->owners[page]) \g<0>",
    *_SERVES_WITHOUT_TOKEN,
)  # fmt: skip


mutant.in_c(
    "served-while-it-leaves",
    "The directory sends readers to an owner that is sending the page to the next one", (),
    "if (!(region->marks[request->page] & DSM_IS_BUSY))",
    "if (!(request->flags & WRITE) || !(region->marks[request->page] & DSM_IS_BUSY))",
    *_SERVES_WITHOUT_TOKEN,
)  # fmt: skip


mutant.in_c(
    "token-without-contents", "A reader becomes the writer without getting the current contents", (),
    "get->flags & HAVE && has_node(copyset, get->node)", "get->flags & WRITE",
)  # fmt: skip


@mutant(breaks=BoundedNode.end)
def raised_before_stored(end, node, transfer):
    """Workers may read a page before its contents are in the frame."""
    if transfer.sender.number in node.closed:
        return
    runs = node.engine.wanted_runs(transfer.message)
    node.engine.message(transfer.message, node.world.now)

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
