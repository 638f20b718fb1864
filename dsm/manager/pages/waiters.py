"""Wakes the threads that wait in page faults and calls, or runs callbacks in their place."""

import itertools
from collections.abc import Callable

from dsm._native import ControlBlock
from dsm.errors import Status
from dsm.protocol.coherence.messages import Wake

#: A waiter is a thread that is waiting in a slot of the control block: ``worker << SLOT_BITS | slot``.
SLOT_BITS = 16
SLOT_MASK = (1 << SLOT_BITS) - 1
#: Placeholder waiter for requests that no thread is waiting for.
NO_WAITER = 0xFFFF << SLOT_BITS
#: The first of the waiters that stand for callbacks.
_OWN_WAITERS = 0x8000 << SLOT_BITS


class Waiters:
    """Ends the waits of one node."""

    def __init__(self, control_block: ControlBlock) -> None:
        self._control_block = control_block
        self._numbers = itertools.count(1)
        self._refusals = 0
        #: Waiter -> what to call with the status and result, instead of waking a thread.
        self._redirected: dict[int, Callable[[int, int], None]] = {}

    def own_waiter(self, then: Callable[[int, int], None]) -> int:
        """Return a waiter for a request to the engine that ends with ``then(status, result)``."""
        waiter = _OWN_WAITERS + next(self._numbers) % (1 << 30)
        self.redirect(waiter, then)
        return waiter

    def redirect(self, waiter: int, then: Callable[[int, int], None]) -> None:
        """End the waiter's request to the engine with ``then(status, result)`` instead of a wake-up."""
        self._redirected[waiter] = then

    def finish(self, effect: Wake) -> None:
        """End a request to the engine."""
        if then := self._redirected.pop(effect.waiter, None):
            then(effect.status, effect.peer + 1)
        else:
            self.wake(effect.waiter, effect.status, effect.peer + 1)

    def wake(self, waiter: int, status: int, result: int = 0) -> None:
        """Wake a thread that is waiting in a page fault or a call."""
        self._control_block.complete(waiter >> SLOT_BITS, waiter & SLOT_MASK, status, result)

    def refuse(self, waiter: int, reason: str) -> None:
        """End a fault or call with a `LimitError` that states `reason`."""
        self._refusals = self._refusals % (1 << 16) + 1
        self._control_block.set_refusal(self._refusals, reason)
        self.wake(waiter, Status.LIMIT, self._refusals)

    def remove_worker(self, worker: int) -> None:
        """Drop the callbacks for a worker that has exited."""
        self._redirected = {w: then for w, then in self._redirected.items() if w >> SLOT_BITS != worker}
