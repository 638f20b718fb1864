"""Nodes that also behave like the manager's wait in C (``sequential/page_driver.c``).

Such a node performs effects in the middle of a step, so a revocation may end at once.  At random moments, it
leaves an effect and all later ones to Python.  It also runs the predictor, and is sometimes short of memory.
All the usual checks of memory, losses and progress apply.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from dsm._native import ffi, lib
from dsm.protocol.coherence.messages import (
    Discard,
    Effect,
    Fill,
    Lower,
    Message,
    Raise,
    Send,
    SendPages,
    Wake,
)
from dsm.protocol.coherence.steps import elements, message_of
from simulator.cluster import Parts, Shape, draw_region
from simulator.node import SimulatedNode
from simulator.trace import What
from simulator.world import Violation

_OF_C = (Send, SendPages, Fill, Raise, Wake, Discard)


class FastNode(SimulatedNode):
    """A node whose wait serves most events."""

    #: How often a region is gated during an event; each node draws one of these.
    GATE_CHANCES: tuple[float, ...] = (0, 0, 0, 0, 0.3, 1)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.random = Random(f"fast path {self.world.seed} {self.number}")
        self.native = self.engine.steps.native
        self.predictor = self.engine.predictor.native
        self._callback = self.native.perform = ffi.callback(
            "bool(struct dsm_sequential *, struct dsm_effect *)", self._perform
        )
        self.engine.has_room = lambda *_: self.random.random() < 0.7
        #: True from the start of an event in the wait until Python gets an effect.
        self.is_in_c = False
        self._python_chance = Random(f"takeovers {self.world.seed}").choice((0, 0.02, 0.2, 0.5))
        self._gate_chance = self.random.choice(self.GATE_CHANCES)
        #: (region, page) -> the waiters that were woken for it, each with the end of its hold time.
        self._holds: dict[tuple[int, int], dict[int, int]] = {}
        self._pass_due: int | None = None
        #: Kind of an effect of the predictor -> ``perform(pages, argument)``.
        self.performers: dict[int, Callable[[Message, int], None]] = {
            lib.DSM_DO_PROBE: self._check_pages,
            lib.DSM_DO_NOTE_UNUSED: self._note_unused,
            lib.DSM_DO_TAKE_USES: lambda *_: None,
            lib.DSM_DO_ASK_ADVICE: lambda *_: self.post((self._pass, None)),
        }

    # -- hold times --------------------------------------------------------------------------------------

    def do_wake(self, effect: Wake) -> None:
        """Wake a thread, and remember its hold times."""
        for it in elements(self.native.holds):
            if it.waiter == effect.waiter:
                self._holds.setdefault((it.region, it.page), {})[it.waiter] = it.until
        super().do_wake(effect)

    def begin_lower(self, effect: Lower) -> None:
        """Write the wanted table, and check that no woken thread has yet to map one of the pages."""
        for page in range(effect.page, effect.page + effect.count):
            for waiter, until in self._holds.pop((effect.region, page), {}).items():
                if waiter in self.slots and self.world.now < until:
                    raise Violation(
                        f"node {self.number}: {effect}, but waiter {waiter} has not mapped p{page}"
                    )
        super().begin_lower(effect)

    # -- the wait ----------------------------------------------------------------------------------------

    def _step(self, _: Any) -> None:
        self.is_in_c = was_in_c = self.random.random() >= self._python_chance
        for region in self.engine.sequential.values():
            region.native.is_gated = self.random.random() < self._gate_chance
            region.set_obstacle("evicting", region.native.is_gated and self.random.random() < 0.5)
            region.native.paths_off = region.paths_off
        if not was_in_c:
            self.take_back()
        self.poll()
        handler, what = self.inbox.popleft()
        handler(what)
        self.engine.run(self.finish_pass, self.world.now)
        self.is_in_c = False
        if not self.dead:
            self.collect()
            self._continue(None)

    def poll(self) -> None:
        """Start hold times, unless a thread may have yet to be woken."""
        if not self.engine.effects:
            super().poll()

    def take_back(self) -> None:
        """End the wait."""
        self.engine.run(self.engine.predictor.stop, self.world.now)

    def finish_pass(self) -> None:
        """Let the predictor make its requests, and set a timer for its deadline."""
        deadline = self.advance_predictor()
        if deadline and not self.dead and (self._pass_due is None or deadline < self._pass_due):
            self._pass_due = deadline
            self.world.at(deadline + self.world.pause(), self._ring_pass, deadline)

    def advance_predictor(self) -> int:
        """Return the predictor's deadline."""
        return lib.dsm_predictor_advance(self.predictor, self.world.now)

    def _ring_pass(self, deadline: int) -> None:
        if self._pass_due == deadline:
            self._pass_due = None
            self.post((self._pass, None))

    def _pass(self, _: Any) -> None:
        """Do nothing but end a pass."""

    # -- C's effects -------------------------------------------------------------------------------------

    def _perform(self, protocol: Any, effect: Any) -> bool:
        if self.dead or self.engine.steps.error:
            return False
        try:
            if effect.kind in self.performers:
                self.performers[effect.kind](message_of(effect.message), effect.argument)
                return True
            self.is_in_c &= effect.kind < lib.DSM_DO_CALL_ENGINE
            if effect.kind == lib.DSM_DO_LOWER and self.catch_up():
                return self._lower_at_once(message_of(effect.message), effect.argument)
            self.is_in_c &= effect.kind != lib.DSM_DO_LOWER
            return lib.dsm_perform_in_python(protocol, effect)
        except Exception as error:  # it cannot pass through C
            self.engine.steps.error = error
            return False

    def catch_up(self) -> bool:
        """Perform the earlier effects of this event, unless Python has got one (ordering rule 40)."""
        if not self.is_in_c or self.effects or not all(type(it) in _OF_C for it in self.engine.effects):
            return False
        for effect in self.engine.take():
            self._do(effect)
        return not self.dead

    def _do(self, effect: Effect) -> None:
        if self.dead:
            return
        self.world.note(What.EFFECT, self.number, 0, 0, 0, effect)
        self.actions[type(effect)](effect)
        if self.effects_left:
            self.effects_left -= 1
            if not self.effects_left:
                self.crash()

    def _lower_at_once(self, pages: Message, level: int) -> bool:
        effect = Lower(pages.region, pages.page, pages.count, level, self.native.last_token)
        self.world.note(What.EFFECT, self.number, 0, 0, 0, effect)
        self.halves[Lower][0](effect)
        if commanded := self.command_workers(effect, pages.page, pages.count):
            self.await_workers(effect.token, commanded)
        self.losses.tally["revocations that wait" if commanded else "revocations that end at once"] += 1
        return not commanded

    def _check_pages(self, pages: Message, _: int) -> None:
        if not 0 < pages.count <= self.live(pages.region, "a probe").pages - pages.page:
            raise Violation(f"node {self.number}: C names pages {pages.page}+{pages.count}")

    def _note_unused(self, pages: Message, _: int) -> None:
        """Pretend that some pages were fetched in vain."""
        self._check_pages(pages, 0)
        notes = self.engine.regions[pages.region].read_ahead.native.notes
        lib.dsm_set_bits(notes + pages.page, pages.count, lib.DSM_NOTE_UNUSED, self.random.random() < 0.2)


class CalmShape(Shape):
    """Few threads on each node, so that a node often finishes one operation before the next begins."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(random.choice((2, 3, 3, 4, 6)), random.choice((1, 1, 2, 3)), random.choice((1, 1, 1, 2)))
        for number in range(1, random.choice((1, 1, 2)) + 1):
            shape.regions.append(draw_region(random, number, shape.nodes))
        shape.steps = 160 // (shape.nodes * shape.workers * shape.threads)
        return shape


FAST_PARTS = Parts(node=FastNode, shape=CalmShape)
