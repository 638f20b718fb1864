"""Runs the fast path in C in front of each node's engine, as a manager does.

A node offers each event to the real C code first, and performs C's effects immediately, like ``fast_io.c``.
If C declines the event or calls the engine, and also at random moments, the engine takes the pages back.  All
the usual checks of memory, losses and progress apply.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import msgspec

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo
from dsm.manager.pages.handover import Handover, message_of
from dsm.protocol.coherence.hold import key_of, page_of
from dsm.protocol.coherence.messages import (
    Discard,
    Effect,
    Fill,
    Flag,
    Kind,
    Level,
    Lower,
    Message,
    Raise,
    Send,
    SendPages,
    Wake,
)
from simulator.cluster import Parts, Shape, SimulatedCluster, draw_region
from simulator.failures import Losses
from simulator.network import Transfer
from simulator.node import Event, SimulatedNode
from simulator.thread import Thread
from simulator.trace import What
from simulator.truth import Truth
from simulator.world import Violation

_LISTS = ("request", "wait", "transaction", "revocation", "inbox")


def _native_message(message: Message) -> Any:
    return ffi.new("struct dsm_fast_message *", msgspec.structs.astuple(message))


class FastNode(SimulatedNode):
    """A node whose engine takes turns with the fast path."""

    #: How often the node is short of memory when it hands its pages over; each node draws one of these.
    GATE_CHANCES: tuple[float, ...] = (0, 0, 0, 0, 0.3, 1)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.random = Random(f"fast path {self.world.seed} {self.number}")
        self.handover = Handover(self.engine)
        self.native = self.handover.native
        self.predictor = self.handover.predictor.native
        self._callback = self.native.perform = ffi.callback(
            "bool(struct dsm_fast *, struct dsm_fast_effect *)", self._perform
        )
        #: True from a hand-over until the engine takes the pages back.
        self.is_in_c = False
        #: While this is True, the engine keeps the pages.
        self.is_parked = False
        self._takeover_chance = Random(f"takeovers {self.world.seed}").choice((0, 0, 0.02, 0.2))
        self._gate_chance = self.random.choice(self.GATE_CHANCES)
        #: The first exception of an effect, which cannot pass through C.
        self._error: Exception | None = None
        #: The tokens of C's revocations, and the payloads that C is receiving.
        self._tokens: set[int] = set()
        self._payloads: set[Transfer] = set()
        #: Waiter -> when its thread mapped the page.
        self._mapped_at: dict[int, int] = {}
        #: Key of a page -> the latest waiter that was woken for it, and the end of its hold time.
        self._holds: dict[int, tuple[int, int]] = {}
        #: (region, page) -> the requests for which other directories have asked C to revoke it, oldest first.
        self._revocations: dict[tuple[int, int], list[int]] = {}
        self._pass_due: int | None = None
        #: True if the next event is one that C has declined.
        self._is_declined = False
        #: Kind of C's effect -> ``perform(message, argument)``.
        self.performers: dict[int, Callable[[Message, int], bool | None]] = {
            lib.DSM_DO_SEND: self._send_for_c,
            lib.DSM_DO_RAISE: self._raise_for_c,
            lib.DSM_DO_LOWER: self._lower_for_c,
            lib.DSM_DO_WAKE: lambda _, waiter: self._do(Wake(waiter, 0)),
            lib.DSM_DO_DISCARD: lambda pages, _: self._do(Discard(pages.region, pages.page, pages.count)),
            lib.DSM_DO_ADMIT: lambda *_: self.random.random() < 0.7,
            lib.DSM_DO_PROBE: self._check_pages,
            lib.DSM_DO_NOTE_UNUSED: self._note_unused,
            lib.DSM_DO_TAKE_USES: lambda *_: None,
            lib.DSM_DO_ASK_ADVICE: lambda *_: self._interrupt(self._advise),
            lib.DSM_DO_CALL_ENGINE: lambda *_: self._interrupt(self.enter_python),
        }

    def add_region(self, region: RegionInfo, truth: Truth, fill: int) -> None:
        """Add a region while the cluster rests."""
        self.is_parked = True
        super().add_region(region, truth, fill)
        self.handover.add_region(region)
        self.is_parked = False

    def _drop(self, number: int) -> None:
        self.handover.drop_region(number)
        super()._drop(number)

    def release(self, waiter: int) -> None:
        """Free the slot of a thread that has mapped its page."""
        self._mapped_at[waiter] = self.world.now
        super().release(waiter)

    # -- hold times (ordering rule 43) -------------------------------------------------------------------

    def do_wake(self, effect: Wake) -> None:
        """Wake a thread, and remember its hold time."""
        native, times = self.native, self.engine.hold
        holds = [
            (it.waiter, key_of(it.region, it.page), it.until)
            for it in native.holds[0 : native.hold_count]
            if not it.is_copy
        ]
        holds += [(waiter, key, times.until(key, 1, 0)) for waiter, key in times.unapplied.items()]
        for waiter, key, until in holds:
            if waiter == effect.waiter and page_of(key)[0] in self.engine.sequential:
                # If several threads hold a page, the engine keeps only one of their times.
                is_alone = sum(other == key for _, other, _ in holds) == 1
                self._holds[key] = waiter, until * is_alone
        super().do_wake(effect)

    def begin_lower(self, effect: Lower) -> None:
        """Write the wanted table, and check that no woken thread has yet to map one of the pages."""
        has_holds = effect.region in self.engine.sequential
        for page in range(effect.page, effect.page + effect.count):
            waiter, until = self._holds.pop(key_of(effect.region, page), (0, 0))
            if has_holds and waiter in self.slots and self.world.now < until:
                raise Violation(f"node {self.number}: {effect}, but waiter {waiter} has not mapped p{page}")
        super().begin_lower(effect)

    # -- taking turns ------------------------------------------------------------------------------------

    def _step(self, _: Any) -> None:
        is_declined, self._is_declined = self._is_declined, False
        if not is_declined and self.random.random() < 0.9:
            self._hand_over()
        if self.dead:
            return
        if not self.is_in_c:
            super()._step(None)
            return
        event = self.inbox.popleft()
        if self.random.random() >= self._takeover_chance and self._offer(event):
            self.finish_pass()
        elif not self.dead:
            self.inbox.appendleft(event)
            self._is_declined = True
            self.take_back()
        if not self.dead:
            self._continue(None)

    def _continue(self, _: Any) -> None:
        super()._continue(None)
        if not self._busy:
            self._hand_over()

    def _hand_over(self) -> None:
        if self.is_in_c or self.is_parked or self.dead:
            return
        self.is_in_c = True
        for it in self.handover.regions.values():
            it.native.is_gated = self.random.random() < self._gate_chance
            it.region.set_obstacle("evicting", it.native.is_gated and self.random.random() < 0.5)
            it.native.paths_off = it.region.paths_off
        self.call_c(self.handover.hand_over, self.world.now)
        self.finish_pass()

    def take_back(self) -> None:
        """Let the engine adopt C's work."""
        if self.random.random() < 0.5:
            self.call_c(lib.dsm_fast_tick, self.native, self._poll_holds())
        tally = self.losses.tally
        for name in _LISTS:
            tally[f"adopted: {name}"] += getattr(self.native, f"{name}_count")
        tally["adopted: payload"] += len(self._payloads)
        for token in self._tokens:  # the engine repeats the commands
            self.lowering.pop(token, None)
        self._tokens.clear()
        self._revocations.clear()
        self._payloads.clear()
        self.call_c(self.handover.take_back, self._poll_holds())
        self.is_in_c = False
        self.collect()

    def enter_python(self, _: Any) -> None:
        """Do nothing, in an event that C declines."""

    def _interrupt(self, handler: Callable[[Any], None]) -> None:
        """Leave C, possibly after other events of the same pass."""
        self.post((handler, None))
        if self.random.random() < 0.7 and not self._is_declined:
            self.inbox.rotate()

    def finish_pass(self) -> None:
        """Do what is due in C, and set a timer for C's next deadline."""
        if self.native.deadline:
            self.call_c(lib.dsm_fast_tick, self.native, self._poll_holds())
        self.pass_at(self.advance_predictor())
        self.pass_at(self.native.deadline)

    def advance_predictor(self) -> int:
        """Let the predictor make its requests, and return its deadline."""
        return self.call_c(lib.dsm_predictor_advance, self.predictor, self.world.now)

    def pass_at(self, deadline: int) -> None:
        """Make sure that a pass follows a deadline, unless it is 0."""
        if deadline and not self.dead and (self._pass_due is None or deadline < self._pass_due):
            self._pass_due = deadline
            self.world.at(deadline + self.world.pause(), self._ring_pass, deadline)

    def _ring_pass(self, deadline: int) -> None:
        if self._pass_due == deadline:
            self._pass_due = None
            self.post((self._pass, None))

    def _pass(self, _: Any) -> None:
        """Do nothing, in an event that C takes."""

    def _advise(self, _: Any) -> None:
        """Do nothing, because Python has given its advice when it took the pages back."""

    def check_c_rests(self) -> None:
        """Check that C has no unfinished work."""
        if left := [name for name in _LISTS if getattr(self.native, f"{name}_count")]:
            raise Violation(f"node {self.number}: stuck: no event is left, but C has work: {', '.join(left)}")

    # -- events ------------------------------------------------------------------------------------------

    def call_c(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function that may perform C's effects, and raise their first exception."""
        result = function(*arguments)
        if self._error:
            raise self._error
        return result

    def offers(self) -> dict[Callable[[Any], None], Callable[[Any], bool]]:
        """Return how to offer an event to C, by the handler that the engine would need."""
        return {
            self.fault: self._offer_fault,
            self._acknowledged: self._offer_acknowledgement,
            self._message: self._offer_message,
            self.header: self._offer_header,
            self.end: self._offer_end,
            self._pass: lambda _: True,
            self._advise: lambda _: self.call_c(self.handover.advise, self.world.now),
        }

    def _offer(self, event: Event) -> bool:
        handler, what = event
        offer = self.offers().get(handler)
        return offer is not None and offer(what)

    def _took(self, what: str, function: Callable[..., bool], *arguments: Any) -> bool:
        is_taken = self.call_c(function, self.native, *arguments)
        if is_taken:
            self.losses.tally[f"C took {what}"] += 1
        return is_taken

    def _poll_holds(self) -> int:
        native = self.native
        for index in range(native.hold_count):
            hold = native.holds + index
            if not hold.is_mapped and hold.waiter in self._mapped_at:
                lib.dsm_fast_mapped(native, hold, self._mapped_at[hold.waiter])
        return self.world.now

    def _offer_fault(self, what: tuple[Thread, int, int, bool]) -> bool:
        thread, *access = what
        if thread.worker.dead:
            return True
        thread.asked = self.ages
        who = thread.waiter, thread.worker.number
        fault = *access, *who, self._poll_holds(), 0, thread.program[thread.position].ip
        return self._took("fault", lib.dsm_fast_fault, [fault])

    def _offer_acknowledgement(self, what: tuple[int, int]) -> bool:
        for token, commanded in self.lowering.items():
            if what in commanded:
                if token not in self._tokens:
                    return False
                commanded.remove(what)
                if commanded:
                    return True
                del self.lowering[token]
                self.world.note(What.LOWERED, self.number, token)
                return self._took("lowered", lib.dsm_fast_lowered, token, self._poll_holds())
        return True

    def _offer_message(self, what: tuple[int, Any]) -> bool:
        sender, message = what
        if sender in self.closed or type(message) is not Message:
            return False
        self.world.note(What.MESSAGE, self.number, sender, message.kind, message.page, message)
        if self.losses.gone:
            self.losses.gets(message)
        if message.kind in (Kind.FETCH, Kind.INVALIDATE):
            for page in range(message.page, message.page + message.count):
                self._revocations.setdefault((message.region, page), []).append(message.request)
        name = Kind(message.kind).name
        return self._took(name, lib.dsm_fast_receive, sender, _native_message(message), self._poll_holds())

    def _offer_header(self, transfer: Transfer) -> bool:
        sender, message = transfer.sender.number, transfer.message
        if sender in self.closed or message.kind != Kind.DATA:
            return False
        if not lib.dsm_fast_accepts(self.native, sender, _native_message(message)):
            return False
        self.world.note(What.HEADER, self.number, sender, True, 0, message)
        transfer.accepted = True
        self._payloads.add(transfer)
        self.store_run(transfer, message.page, message.count, transfer.region.words // 2)
        return True

    def _offer_end(self, transfer: Transfer) -> bool:
        if transfer not in self._payloads:
            return False
        message = transfer.message
        self._payloads.remove(transfer)
        self.store_run(transfer, message.page, message.count, transfer.region.words)
        return self._offer_message((transfer.sender.number, message))

    # -- C's effects -------------------------------------------------------------------------------------

    def _perform(self, _: Any, effect: Any) -> bool:
        if self.dead or self._error:
            return False
        if effect.region:  # some effects name only the pages
            effect.message.region = effect.region.number
        try:
            return bool(self.performers[effect.kind](message_of(effect.message), effect.argument))
        except Exception as error:
            self._error = error
            return False

    def _do(self, effect: Effect) -> None:
        if self.dead:
            return
        self.world.note(What.EFFECT, self.number, 0, 0, 0, effect)
        self.actions[type(effect)](effect)
        if self.effects_left:
            self.effects_left -= 1
            if not self.effects_left:
                self.crash()

    def _send_for_c(self, message: Message, node: int) -> None:
        if message.kind in (Kind.DATA, Kind.INVALIDATED):
            for page in range(message.page, message.page + message.count):
                waiting = self._revocations.get((message.region, page))
                if waiting and waiting.pop(0) != message.request:  # ordering rule 64
                    raise Violation(f"node {self.number}: C answers revocations of p{page} out of order")
        self._do((SendPages if message.kind == Kind.DATA else Send)(node, message))

    def _raise_for_c(self, pages: Message, _: int) -> None:
        """Let workers map pages.  C relies on untouched frames being zeros."""
        run = pages.region, pages.page, pages.count
        if pages.flags & Flag.FRESH:
            if self.regions[pages.region].fill:
                raise Violation(f"node {self.number}: C installs fresh pages that are not zeros")
            self._do(Fill(*run))
        level = Level.WRITE if pages.flags & Flag.WRITE else Level.READ
        self._do(Raise(*run, int(level)))

    def _check_pages(self, pages: Message, _: int) -> None:
        if not 0 < pages.count <= self.live(pages.region, "a probe").pages - pages.page:
            raise Violation(f"node {self.number}: C names pages {pages.page}+{pages.count}")

    def _note_unused(self, pages: Message, _: int) -> None:
        """Pretend that some pages were fetched in vain."""
        self._check_pages(pages, 0)
        notes = self.engine.regions[pages.region].read_ahead.native.notes
        lib.dsm_set_bits(notes + pages.page, pages.count, lib.DSM_NOTE_UNUSED, self.random.random() < 0.2)

    def _lower_for_c(self, pages: Message, level: int) -> bool:
        effect = Lower(pages.region, pages.page, pages.count, level, self.native.last_token)
        self.world.note(What.EFFECT, self.number, 0, 0, 0, effect)
        self.halves[Lower][0](effect)
        commanded = self.command_workers(effect, pages.page, pages.count)
        if commanded:
            self.await_workers(effect.token, commanded)
            self._tokens.add(effect.token)
        return not commanded


class FastCluster(SimulatedCluster):
    """A cluster of `FastNode`."""

    def make_losses(self) -> Losses:
        """Return the judge of lost pages."""
        losses = super().make_losses()
        losses.other_requests = self._served_in_c
        return losses

    def _served_in_c(self) -> Iterator[Message]:
        for native in (node.native for node in self.nodes):
            yield from (message_of(each.asked) for each in native.transactions[0 : native.transaction_count])
            yield from map(message_of, native.inbox[0 : native.inbox_count])

    def check_rest(self) -> None:
        """Check that C has finished.  Then let the engines take over, and check them."""
        nodes = self.membership.survivors()
        if all(thread.finished for thread in self.threads):  # the engines must not rescue a stuck thread
            for node in nodes:
                node.check_c_rests()
                node.is_parked = True
                node.post((node.enter_python, None))
            self.world.run(self.world.events + 100_000)
        super().check_rest()
        for node in nodes:
            node.is_parked = False


class CalmShape(Shape):
    """Few threads on each node, so that C often finishes several operations before the engine runs again."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(random.choice((2, 3, 3, 4, 6)), random.choice((1, 1, 2, 3)), random.choice((1, 1, 1, 2)))
        for number in range(1, random.choice((1, 1, 2)) + 1):
            shape.regions.append(draw_region(random, number, shape.nodes))
        shape.steps = 160 // (shape.nodes * shape.workers * shape.threads)
        return shape


FAST_PARTS = Parts(node=FastNode, shape=CalmShape)
