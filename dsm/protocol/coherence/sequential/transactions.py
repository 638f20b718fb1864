"""The serving side's work in progress: transactions, searches for copies and removals.

`serving` and `eviction` contain the rules for starting and ending them.
"""

from __future__ import annotations

from dsm.errors import InternalError
from dsm.protocol.coherence.messages import Kind, Message
from dsm.protocol.coherence.page_table.copysets import nodes_in

_PRESENT = int(Kind.PRESENT)

#: The source of a transaction until a node is asked to send the pages.
NO_SOURCE = -1
#: A request that is waiting for its turn, as (message, page, count).
type Queued = tuple[Message, int, int]
#: Runs of pages as (page, count), in ascending order.
type RunList = list[tuple[int, int]]


class DirectoryTransaction:
    """Directory: the transfer of one run of pages to one requester."""

    __slots__ = ("awaiting", "count", "message", "page", "queue", "source", "upgrade")

    def __init__(self, message: Message, page: int, count: int) -> None:
        self.message = message
        self.page = page
        self.count = count
        #: Bit mask of the nodes that have yet to answer with INVALIDATED.
        self.awaiting = 0
        #: The node that was asked to send the pages.
        self.source = NO_SOURCE
        #: True if the requester keeps its own copy, so that the grant carries no data.
        self.upgrade = False
        #: Requests that are waiting for pages of this run.
        self.queue: list[Queued] = []

    def blocked_by(self) -> int:
        """Return a node that has not answered yet."""
        if self.awaiting:
            return (self.awaiting & -self.awaiting).bit_length() - 1
        return self.source if self.source != NO_SOURCE else self.message.node


class CopySearch:
    """Directory: the search for surviving copies of pages whose current or next owner died.

    The copyset contains the nodes that *may* have a copy.  After a read-ahead, for example, a node in the
    copyset may still have been waiting for the dead node to send the page.  So the directory asks each of
    them.  If any nodes have the page, one of them becomes its owner; otherwise, the page is lost.
    """

    __slots__ = ("count", "dead", "found", "page", "queue", "unanswered")

    def __init__(self, page: int, count: int, copyset: int, dead: int) -> None:
        self.page = page
        self.count = count
        #: The dead node, which is reported as the cause if a page has no surviving copy.
        self.dead = dead
        #: Node -> number of pages that it has not reported on yet.
        self.unanswered = dict.fromkeys(nodes_in(copyset), count)
        #: For each page, a bit mask of the nodes that have it.
        self.found = [0] * count
        #: Requests that are waiting for these pages.
        self.queue: list[Queued] = []

    def answered(self, message: Message) -> None:
        """Record a PRESENT or ABSENT."""
        if self.unanswered.get(message.node, 0) < message.count:
            raise InternalError(
                f"node {message.node} reported too many pages in the search of {self.page}+{self.count}"
            )
        if message.kind == _PRESENT:
            low = message.page - self.page
            for index in range(low, low + message.count):
                self.found[index] |= 1 << message.node
        left = self.unanswered[message.node] - message.count
        if left:
            self.unanswered[message.node] = left
        else:
            del self.unanswered[message.node]

    def node_lost(self, node: int) -> None:
        """Stop waiting for a node that died during the search, and ignore its copies."""
        self.unanswered.pop(node, None)
        self.found = [holders & ~(1 << node) for holders in self.found]

    def blocked_by(self) -> int:
        """Return a node that has not answered yet; -1 if all have."""
        return next(iter(self.unanswered), -1)


class CopyRemoval(DirectoryTransaction):
    """Directory: one node's eviction of pages that have the same owner and copyset.

    It awaits the answers to `probe` first, and then the answer of the evicting node, which is `probe.node`.
    """

    __slots__ = ("keeper", "runs")

    def __init__(self, probe: Message, runs: RunList, witnesses: list[int]) -> None:
        super().__init__(probe, probe.page, probe.count)
        self.awaiting = sum(1 << node for node in witnesses)
        #: The busy pages within the range.
        self.runs = runs
        #: The next owner, or the evicting node if it must keep its copies.
        self.keeper = witnesses[0]
