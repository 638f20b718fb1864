"""One member's part in chain replication (van Renesse and Schneider, 2004).

Entries travel from the leader through the backups, one after another, and acknowledgements travel back.  So
each member has every entry that a later member has, and the first backup can take over without asking the
others.  A member keeps an entry until the last member has it, and sends it again when the term changes.
"""

from collections import deque
from collections.abc import Callable

from dsm.base.limits import CHAIN_WINDOW_BYTES
from dsm.errors import WireError
from dsm.protocol.wire.companies import ChainKind, ChainMessage, Company

#: Overhead of each entry, which counts toward the window together with its payload.
_ENTRY_BYTES = 1024


class Chain:
    """The log of one company on one of its members.

    Parameters
    ----------
    node
        This node's number.
    company
        The company in its current term.
    send
        ``send(node, message)`` queues a message for another member.
    """

    def __init__(self, node: int, company: Company, send: Callable[[int, ChainMessage], None]) -> None:
        self._node = node
        self._send = send
        #: Position of the newest entry, and of the newest one that all members are known to have.
        self.last = self.safe = 0
        #: The entries after `safe`: those that were sent in this term, then those that wait for the window.
        self._sent: deque[ChainMessage] = deque()
        self._unsent: deque[ChainMessage] = deque()
        self._sent_bytes = 0
        self.begin_term(company)

    def begin_term(self, company: Company) -> None:
        """Find the new neighbours, and repeat what they may have missed (ordering rule 23)."""
        self.company = company
        members = (None, *company.chain, None)
        place = members.index(self._node)
        self.previous, self.next = members[place - 1], members[place + 1]
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        self._sent_bytes = 0
        self._pass_on()

    @property
    def is_congested(self) -> bool:
        """Whether a new entry would have to wait before it is sent."""
        return self._sent_bytes >= CHAIN_WINDOW_BYTES

    def append(self, kind: int, topic: int = 0, payload: bytes = b"") -> None:
        """Add an entry as the leader."""
        self.last += 1
        company = self.company
        self._unsent.append(ChainMessage(kind, company.number, company.term, self.last, topic, payload))
        self._pass_on()

    def receive(self, sender: int, entry: ChainMessage) -> bool:
        """Add an entry as a backup; return False if it is a repetition."""
        if not self.last:  # a new backup starts in the middle of the log
            self.last = self.safe = entry.position - 1
        if sender != self.previous or not 0 < entry.position <= self.last + 1:
            raise WireError(
                f"node {sender} sent entry {entry.position} of company {entry.company} out of order"
            )
        if entry.position <= self.last:
            if entry.position <= self.safe:
                self._acknowledge(entry.position)
            return False
        self.last = entry.position
        self._unsent.append(entry)
        self._pass_on()
        return True

    def acknowledged(self, sender: int, position: int) -> None:
        """Forget the entries up to `position`, because all later members have them."""
        if sender != self.next or position > self.last:
            raise WireError(
                f"node {sender} acknowledged entry {position} of company {self.company.number}, "
                "which was not sent to it"
            )
        while self._sent and self._sent[0].position <= position:
            self._sent_bytes -= len(self._sent.popleft().payload) + _ENTRY_BYTES
        while self._unsent and self._unsent[0].position <= position:  # sent in an earlier term
            self._unsent.popleft()
        self._advance(position)
        self._pass_on()

    def _pass_on(self) -> None:
        if self.next is None:
            self._unsent.clear()
            self._advance(self.last)
            return
        term = self.company.term
        while self._unsent and not self.is_congested:
            entry = self._unsent.popleft()
            self._sent.append(entry)
            self._sent_bytes += len(entry.payload) + _ENTRY_BYTES
            self._send(self.next, entry if entry.term == term else entry._replace(term=term))

    def _advance(self, position: int) -> None:
        if position > self.safe:
            self.safe = position
            self._acknowledge(position)

    def _acknowledge(self, position: int) -> None:
        if self.previous is not None:
            company = self.company
            self._send(self.previous, ChainMessage(ChainKind.SAFE, company.number, company.term, position))
