"""The simulated world: a clock, a heap of events, a source of random numbers, and a trace.

Everything that happens in a simulation is an event on the heap.  Events of the same time run in the order in
which they were scheduled, so the seed determines the whole run.  The trace keeps the last entries, and a
digest of all entries: two runs with the same digest did the same at the same times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from random import Random
from typing import Any

from simulator.trace import Entry, render

#: Entries of the trace that are kept by default.
TRACE_TAIL = 400
#: Methods that only queue something.  The kernel does that even for a stopped process.
KERNEL = frozenset(
    {
        "post",
        "deliver",
        "deliver_header",
        "deliver_end",
        "acknowledged",
        "worker_died",
        "drop_region",
        "die",
        "crash",
    }
)


class Violation(AssertionError):
    """A rule does not hold: the protocol, its driver or the simulator has a bug."""


class Timing:
    """How long steps and messages take, in nanoseconds; drawn from the seed.

    Most steps are short.  A few are very long, as when a thread loses its processor, and these lead to the
    interesting interleavings.
    """

    __slots__ = ("link_high", "link_low", "link_tail", "page_high", "step_high", "step_tail", "tail_chance")

    def __init__(self, random: Random) -> None:
        #: One step of a worker or a manager.
        self.step_high = random.choice((300, 1_000, 4_000, 20_000))
        #: Chance that a step or a message is very slow.
        self.tail_chance = random.choice((0.0, 0.002, 0.01, 0.05))
        self.step_tail = random.choice((30_000, 300_000, 2_000_000))
        #: Time in flight, drawn for each message, so messages on different links overtake each other.
        self.link_low = random.choice((500, 5_000, 20_000))
        self.link_high = self.link_low * random.choice((2, 4, 20))
        self.link_tail = self.link_high * random.choice((10, 50))
        #: Time to send a page, which may be longer than whole transactions.
        self.page_high = self.link_high * random.choice((1, 1, 10, 100))


class SlowPages(Timing):
    """Payloads so slow that whole transactions fit between a header and its end."""

    __slots__ = ()

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.tail_chance = 0.0
        self.step_high = 1_000
        self.link_low, self.link_high = 2_000, 20_000
        self.page_high = 10_000_000


class World:
    """Clock, events, random numbers and trace of one simulation."""

    def __init__(self, seed: int, *, timing: type[Timing] = Timing, keep: int = TRACE_TAIL) -> None:
        self.seed = seed
        self.random = Random(seed)
        self.timing = timing(self.random)
        self.now = 0
        #: Events run so far.
        self.events = 0
        #: Hash of all trace entries.  Hashes of integers are the same in every process.
        self.digest = 0
        self.tail: deque[Entry] = deque(maxlen=keep)
        self._values = 0
        self._heap: list[tuple[int, int, Callable[[Any], None], Any]] = []
        self._sequence = 0
        #: Stopped actor -> the time at which it continues.
        self._stopped: dict[Any, int] = {}
        #: The same for all actors that were ever stopped.
        self._stops: dict[Any, int] = {}

    def after(self, delay: int, action: Callable[[Any], None], argument: Any = None) -> None:
        """Schedule `action(argument)` in `delay` nanoseconds."""
        self._sequence += 1
        heappush(self._heap, (self.now + delay, self._sequence, action, argument))

    def at(self, time: int, action: Callable[[Any], None], argument: Any = None) -> None:
        """Schedule `action(argument)` for `time`, or for now if that has passed."""
        self._sequence += 1
        heappush(self._heap, (max(time, self.now), self._sequence, action, argument))

    def forget(self, actors: list[Any]) -> None:
        """Remove the events of actors that have died."""
        left = [entry for entry in self._heap if getattr(entry[2], "__self__", None) not in actors]
        self._heap[:] = left  # in place: `run` holds the list
        heapify(self._heap)

    def stop(self, actor: Any, span: int) -> None:
        """Delay all events of an actor by stopping it for `span` nanoseconds."""
        until = max(self._stopped.get(actor, 0), self.now + span)
        self._stopped[actor] = self._stops[actor] = until
        self.at(until, self._continue, actor)

    def last_stop(self, actor: Any) -> int:
        """Return when an actor last continued after a stop; 0 if it was never stopped."""
        return self._stops.get(actor, 0)

    def _continue(self, actor: Any) -> None:
        if self._stopped.get(actor, 0) <= self.now:
            self._stopped.pop(actor, None)

    def _deferred(self, action: Callable[[Any], None], argument: Any) -> bool:
        """Postpone an event of a stopped actor; return False if the actor is not stopped."""
        until = self._stopped.get(getattr(action, "__self__", None), 0)
        if until <= self.now or action.__name__ in KERNEL:
            return False
        self.at(until, action, argument)
        return True

    def pause(self) -> int:
        """Return the duration of the next step of a worker or manager."""
        timing = self.timing
        random = self.random.random
        if timing.tail_chance and random() < timing.tail_chance:
            return 1 + int(random() * timing.step_tail)
        return 50 + int(random() * timing.step_high)

    def flight(self) -> int:
        """Return the time in flight of the next message."""
        timing = self.timing
        random = self.random.random
        high = timing.link_high
        if timing.tail_chance and random() < timing.tail_chance:
            high = timing.link_tail
        return timing.link_low + int(random() * (high - timing.link_low))

    def fresh_value(self) -> int:
        """Return a value that was never written before."""
        self._values += 1
        return 1_000 + self._values

    def note(self, what: int, node: int, a: int = 0, b: int = 0, c: int = 0, more: object = None) -> None:
        """Add an entry to the trace.  `more` is shown, but is not part of the digest."""
        self.digest = hash((self.digest, self.now, what, node, a, b, c))
        self.tail.append((self.now, what, node, a, b, c, more))

    def run(self, max_events: int) -> None:
        """Run until no event is left; raise a `Violation` if that takes more than `max_events`."""
        heap = self._heap
        stopped = self._stopped
        while heap:
            time, _, action, argument = heappop(heap)
            self.now = time
            self.events += 1
            if self.events > max_events or time >> 64:  # an endless backoff overflows the clock first
                raise Violation(
                    f"the programs have not ended after {self.events - 1} events "
                    f"({time / 1e6:.1f} ms simulated): livelock?"
                )
            if not stopped or not self._deferred(action, argument):
                action(argument)

    def step(self) -> bool:
        """Run one event; return False if there is none."""
        if not self._heap:
            return False
        self.now, _, action, argument = heappop(self._heap)
        self.events += 1
        if not self._stopped or not self._deferred(action, argument):
            action(argument)
        return True

    def story(self, count: int = TRACE_TAIL) -> str:
        """Return the last `count` entries of the trace, one a line."""
        entries = list(self.tail)[-count:]
        return "\n".join(render(entry) for entry in entries)
