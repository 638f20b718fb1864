"""The caller's end of the stream between a node and a company (ordering rule 31).

Calls and replies are numbered, and each acknowledges the messages in the other direction.  After a takeover,
both ends repeat their unacknowledged messages and skip those that they already have.  So the stream behaves
like a link that never broke, and cancelling or undoing a call works as it does without replicas.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from dsm.errors import WireError
from dsm.protocol.sync.machine import HomeCall


class CallStream:
    """One node's calls to one company.

    Parameters
    ----------
    leader
        The node that serves the company.
    transmit
        ``transmit(leader, call)`` passes a call on.  A local leader may reply before it returns.
    """

    def __init__(self, leader: int, transmit: Callable[[int, HomeCall], None]) -> None:
        self.leader = leader
        self._transmit = transmit
        self._serial = self._received = 0
        #: Unacknowledged calls: those that were sent to `leader`, then those that have yet to be sent.
        self._sent: deque[HomeCall] = deque()
        self._unsent: deque[HomeCall] = deque()

    def send(self, call: HomeCall) -> None:
        """Number a call and send it."""
        self._serial = call.serial = self._serial + 1
        self._unsent.append(call)
        self._flush()

    def redirect(self, leader: int) -> None:
        """Repeat the unacknowledged calls for a new leader."""
        self.leader = leader
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._flush()

    def _flush(self) -> None:
        while self._unsent:
            call = self._unsent.popleft()
            call.received = self._received
            self._sent.append(call)
            self._transmit(self.leader, call)

    def accept(self, serial: int, executed: int) -> bool:
        """Count a reply; return False if it is a repetition.  Raise `WireError` if it is out of turn."""
        if serial <= self._received:
            return False
        if serial != self._received + 1 or executed > self._serial:
            raise WireError(f"node {self.leader} sent reply {serial} to call {executed} out of turn")
        self._received = serial
        while self._sent and self._sent[0].serial <= executed:
            self._sent.popleft()
        return True
