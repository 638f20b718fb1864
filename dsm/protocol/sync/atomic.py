"""Atomic 64-bit integers.

They are linearizable because their home executes one operation at a time.  No operation ever waits.
"""

from typing import ClassVar

from dsm.base.types import SyncObject
from dsm.protocol.sync.queue import Waiter
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import WORD_MASK, Op, to_signed


class AtomicState(SyncState):
    """One atomic integer; `SyncObject.value` is its initial value."""

    SAVED: ClassVar = {"word": int}

    def __init__(self, info: SyncObject) -> None:
        super().__init__(
            info,
            {
                Op.ATOMIC_LOAD: self._load,
                Op.ATOMIC_STORE: self._store,
                Op.ATOMIC_ADD: self._add,
                Op.ATOMIC_EXCHANGE: self._exchange,
                Op.ATOMIC_COMPARE_EXCHANGE: self._compare_exchange,
            },
        )
        #: The value in two's complement, from 0 to 2**64 - 1.
        self.word = info.value & WORD_MASK

    def _load(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        return [self.reply(caller, 0, self.word)]

    def _store(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        self.word = a & WORD_MASK
        return [self.reply(caller)]

    def _add(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        old, self.word = self.word, (self.word + a) & WORD_MASK
        return [self.reply(caller, 0, old)]

    def _exchange(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        old, self.word = self.word, a & WORD_MASK
        return [self.reply(caller, 0, old)]

    def _compare_exchange(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        old = self.word
        if old == a & WORD_MASK:
            self.word = b & WORD_MASK
        return [self.reply(caller, 0, old)]

    def describe(self) -> Description:
        """Describe the atomic with its current value."""
        return self._describe(value=to_signed(self.word))
