"""Events: flags that threads wait for, like `threading.Event`.

Setting the flag releases every thread that is waiting at that moment, even if the flag is cleared immediately
afterwards.
"""

from typing import ClassVar

from dsm.base.types import SyncObject
from dsm.protocol.sync.queue import Waiter, WaitQueue
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import Op


class EventState(SyncState):
    """One event."""

    SAVED: ClassVar = {"_is_set": bool}

    def __init__(self, info: SyncObject) -> None:
        #: Empty while the flag is set.
        self._waiting: WaitQueue[Waiter] = WaitQueue()
        super().__init__(
            info,
            {
                Op.EVENT_SET: self._set,
                Op.EVENT_CLEAR: self._clear,
                Op.EVENT_IS_SET: self._read,
                Op.EVENT_WAIT: self._wait,
            },
            self._waiting,
        )
        self._is_set = False

    def _set(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        self._is_set = True
        return [self.reply(waiter) for waiter in (*self._waiting.clear(), caller)]

    def _clear(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        self._is_set = False
        return [self.reply(caller)]

    def _read(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        return [self.reply(caller, 0, int(self._is_set))]

    def _wait(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        if self._is_set:
            return [self.reply(caller)]
        self._waiting.add(caller)
        return []

    def plain(self) -> tuple[bool, list[Waiter]]:
        """Return the flag and the waiters, for the fast path."""
        return self._is_set, list(self._waiting)

    def resume(self, is_set: bool, waiting: list[Waiter]) -> None:
        """Continue from the state that the fast path has reached."""
        self._is_set = is_set
        self._waiting.restore(0, waiting)

    def describe(self) -> Description:
        """Describe the event; its value is 1 if it is set."""
        return self._describe(value=int(self._is_set))
