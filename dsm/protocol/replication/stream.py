"""The caller's end of the stream between a node and a company (ordering rules 31 and 38).

Calls and replies are numbered, and each acknowledges the messages in the other direction.  After a takeover,
both ends repeat their unacknowledged messages and skip those that they already have.  So the stream behaves
like a link that never broke, and cancelling or undoing a call works as it does without replicas.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from dsm.errors import WireError

#: ``transmit(call, serial, received)`` passes a call to the leader, which may reply before this returns.
type Transmit[Call] = Callable[[Call, int, int], None]


class CallStream[Call]:
    """One node's calls to one service of a company.  It reports each acknowledged call to `on_executed`."""

    def __init__(
        self, transmit: Transmit[Call], on_executed: Callable[[Call], None] = lambda _: None
    ) -> None:
        self._transmit = transmit
        self._on_executed = on_executed
        self._serial = self._received = 0
        #: Unacknowledged calls with their serial numbers: those that the leader was sent, and the others.
        self._sent: deque[tuple[int, Call]] = deque()
        self._unsent: deque[tuple[int, Call]] = deque()

    def send(self, call: Call) -> None:
        """Number a call and send it."""
        self._serial += 1
        self._unsent.append((self._serial, call))
        self._flush()

    def redirect(self, transmit: Transmit[Call]) -> None:
        """Repeat the unacknowledged calls for a new leader."""
        self._transmit = transmit
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._flush()

    def _flush(self) -> None:
        while self._unsent:
            serial, call = numbered = self._unsent.popleft()
            self._sent.append(numbered)
            self._transmit(call, serial, self._received)

    def accept(self, serial: int, executed: int) -> bool:
        """Count a reply, and return whether it is new.  With the serial number 0, it only acknowledges calls.

        Raises
        ------
        WireError
            The reply is out of order.
        """
        if serial > self._received + 1 or executed > self._serial:
            raise WireError(f"a leader sent reply {serial} to call {executed} out of order")
        while self._sent and self._sent[0][0] <= executed:
            self._on_executed(self._sent.popleft()[1])
        is_new = serial > self._received
        self._received += is_new
        return is_new
