"""What the roles of a region with one writer do when a node dies.

A requester abandons its requests to a dead directory node.  A directory ends the transactions that need the
dead node, and searches for surviving copies of the pages that it may have owned.  Holders answer the search.
"""

from msgspec.structs import replace

from dsm._native import lib
from dsm.protocol.coherence.base import Handlers
from dsm.protocol.coherence.messages import Flag, Kind, Message
from dsm.protocol.coherence.page_table.copysets import nodes_in
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import split_runs
from dsm.protocol.coherence.sequential.base import REVOCATIONS, SingleWriterRegion, Transaction
from dsm.protocol.coherence.sequential.waits import SequentialWaits

#: The source of a transaction until a node is asked to send the pages.
NO_SOURCE = -1


class CopySearch:
    """The search for surviving copies of pages whose current or next owner died.

    The copyset contains the nodes that *may* have a copy.  After a read-ahead, for example, a node in the
    copyset may still have been waiting for the dead node to send the page.  So the directory asks each of
    them.  If any nodes have the page, one of them becomes its owner; otherwise, the page is lost
    (ordering rule 44).
    """

    def __init__(self, page: int, count: int, copyset: int, dead: int) -> None:
        self.pages = range(page, page + count)
        #: The dead node, which is reported as the cause if a page has no surviving copy.
        self.dead = dead
        #: Node -> number of pages that it has not reported on yet.
        self.unanswered = dict.fromkeys(nodes_in(copyset), count)
        #: Page -> a bit mask of the nodes that have it.
        self.found = dict.fromkeys(self.pages, 0)

    def awaits(self, answer: Message) -> bool:
        """Return whether a PRESENT or ABSENT is due."""
        return (
            answer.page + answer.count <= self.pages.stop
            and self.unanswered.get(answer.node, 0) >= answer.count
        )

    def answered(self, answer: Message) -> None:
        """Record a PRESENT or ABSENT."""
        for page in range(answer.page, answer.page + answer.count) if answer.kind == Kind.PRESENT else ():
            self.found[page] |= 1 << answer.node
        self.unanswered[answer.node] -= answer.count
        if not self.unanswered[answer.node]:
            del self.unanswered[answer.node]

    def node_lost(self, node: int) -> None:
        """Stop waiting for a node that died during the search, and ignore its copies."""
        self.unanswered.pop(node, None)
        self.found = {page: holders & ~(1 << node) for page, holders in self.found.items()}


class Recovery:
    """The recovery of one region on one node."""

    def __init__(self, region: SingleWriterRegion, waits: SequentialWaits) -> None:
        self.region = region
        self.waits = waits
        #: Page -> the search that it is part of.
        self.searches: dict[int, CopySearch] = {}

    def handlers(self) -> Handlers:
        """Return the handlers of all messages about deaths, except those that `answered` takes."""
        return {
            Kind.VOID: self.void_request,
            Kind.LOST: self.lost,
            Kind.LOCATE: self.locate,
            lib.DSM_DIRECTORY_DEAD: lambda pages: self.waits.lose(pages.page, pages.count, pages.node),
            lib.DSM_TRANSACTION_STALLED: self._stalled,
        }

    # -- as a requester ----------------------------------------------------------------------------------

    def directory_lost(self, node: int) -> None:
        """Abandon the requests to a dead directory node.  Pages that are already here stay usable."""
        for asked in self.region.requests():
            if self.region.placement.directory(asked.page) == node:
                self.lost(replace(asked, node=node))

    def lost(self, message: Message) -> None:
        """Abandon pages that were lost with the node named in a LOST message."""
        runs = self.region.open_runs(message)
        self.region.abandon(message)
        for page, count in runs:
            self.waits.lose(page, count, message.node)

    def void_request(self, message: Message) -> None:
        """Abandon a request that a dead node should have answered, unless its CONFIRM is on its way."""
        region = self.region
        if region.open_runs(message):
            region.abandon(message)
            region.send(region.placement.directory(message.page), replace(message, kind=Kind.ABSENT))
            self.waits.retry()

    # -- as a holder -------------------------------------------------------------------------------------

    def locate(self, message: Message) -> None:
        """Tell the directory which of these pages this node has, because their owner or next owner died."""
        region, state = self.region, self.region.table.state
        region.withdraw(message)
        if State.AHEAD in state[message.page : message.page + message.count]:
            self._abandon_ahead(message)
        for page, count in split_runs(message.page, message.count, lambda p: state[p] in region.surviving):
            kind = Kind.PRESENT if state[page] in region.surviving else Kind.ABSENT
            answer = replace(message, kind=kind, page=page, count=count, node=region.node)
            region.send(region.placement.directory(page), answer)
        self.waits.retry()

    def _abandon_ahead(self, pages: Message) -> None:
        """Stop waiting for read-ahead pages that a dead node should have sent."""
        for asked in self.region.requests():
            if asked.kind == Kind.AHEAD:
                self.region.abandon(replace(pages, request=asked.request))

    # -- as a directory ----------------------------------------------------------------------------------

    def node_lost(self, node: int) -> None:
        """Recover in all three roles."""
        region = self.region

        def is_obsolete(message: Message) -> bool:
            if message.region == region.number and message.kind in REVOCATIONS:
                return region.placement.directory(message.page) == node
            return message.region == region.number and message.kind == Kind.GET and message.node == node

        self.directory_lost(node)
        region.steps.drop(is_obsolete)
        region.table.forget(node)
        for search in dict.fromkeys(self.searches.values()):
            search.node_lost(node)
            self._conclude(search)
        for transaction in region.transactions():
            self._continue(transaction, node)
        for owned in region.table.owned_by(node):
            for request in region.placement.requests(*owned):
                for page, count in region.uniform_runs(*request):
                    if not region.is_busy(page):
                        self.search(page, count, node)

    def _continue(self, transaction: Transaction, dead: int) -> None:
        """Keep a transaction from waiting for a dead node.  One that stalls later reaches `_stalled`."""
        region, (asked, source, _, awaiting) = self.region, transaction
        if dead in awaiting:
            region.send(region.node, replace(asked, kind=Kind.INVALIDATED, node=dead, flags=0))
        elif source == region.node:
            # A revocation that has already started completes as usual, even if the requester is dead.
            if asked.node == dead and region.withdraw(asked):
                self._abandon(transaction._replace(source=NO_SOURCE))
        elif source != NO_SOURCE and asked.node == dead:
            self._abandon(transaction)
        elif source == dead:
            region.send(asked.node, replace(asked, kind=Kind.VOID, flags=0, value=0))

    def _stalled(self, pages: Message) -> None:
        region = self.region
        transaction = region.transaction_at(pages.page)
        assert transaction is not None
        if pages.node in region.engine.dead:
            self._abandon(transaction)
            return
        if transaction.source == NO_SOURCE:  # all copies except the dead owner's are invalidated
            owner = region.table.owner[pages.page] - 1
            region.table.lose(pages.page, pages.count, owner)
            region.send(pages.node, replace(pages, kind=Kind.LOST, node=owner))
        self._end(pages)

    def _abandon(self, transaction: Transaction) -> None:
        """End a transaction whose requester has died.  The only copy of the pages may have been lost."""
        region, (asked, source, upgrade, _) = self.region, transaction
        owner = region.table.owner[asked.page] - 1
        if not asked.flags & Flag.WRITE:
            self._end(asked)
        elif upgrade or source == region.node:
            region.table.lose(asked.page, asked.count, asked.node)
            self._end(asked)
        else:  # only the owner's copy is left, and it may be in flight to the dead node
            is_alive = owner not in region.engine.dead
            region.table.copysets.assign(asked.page, asked.count, is_alive << owner)
            self._end(asked)
            if is_alive and source != NO_SOURCE:
                self.search(asked.page, asked.count, asked.node)

    def _end(self, pages: Message) -> None:
        self.region.end_transaction(pages.page)
        self.replace_dead_owner(pages.page, pages.count)

    def replace_dead_owner(self, page: int, count: int) -> None:
        """Search for copies of pages that have just become idle, if their owner has died in the meantime."""
        if (owner := self.region.table.owner[page] - 1) in self.region.engine.dead:
            self.search(page, count, owner)

    def search(self, page: int, count: int, dead: int) -> None:
        """Ask the nodes in the copyset which of these idle pages they have, after node `dead` has died."""
        region = self.region
        search = CopySearch(page, count, region.table.copysets.of(page), dead)
        if not search.unanswered:
            region.table.lose(page, count, dead)
            return
        self.searches.update(dict.fromkeys(search.pages, search))
        region.set_busy(page, count, True)
        for holder in search.unanswered:
            region.send(holder, Message(Kind.LOCATE, region.number, page, count, 0, region.node))

    def awaits(self, answer: Message) -> bool:
        """Return whether a PRESENT or ABSENT answers a LOCATE or VOID."""
        if search := self.searches.get(answer.page):
            return search.awaits(answer)
        found = self.region.transaction_at(answer.page)
        if found is None or answer.kind != Kind.ABSENT or found.source not in self.region.engine.dead:
            return False
        return (found.asked.page, found.asked.count, found.asked.node) == (
            answer.page,
            answer.count,
            answer.node,
        )

    def answered(self, answer: Message) -> None:
        """Record a node's answer to a LOCATE, or the ABSENT with which it answered a VOID."""
        if not self.awaits(answer):
            raise self.region.error(answer.page, f"node {answer.node} reported on page {answer.page} unasked")
        if search := self.searches.get(answer.page):
            search.answered(answer)
            self._conclude(search)
        else:
            self._end(answer)

    def _conclude(self, search: CopySearch) -> None:
        """Choose a new owner among the nodes that have a copy, once all have answered."""
        if search.unanswered:
            return
        table = self.region.table
        for page, holders in search.found.items():
            del self.searches[page]
            if holders:
                table.owner[page] = next(nodes_in(holders)) + 1
                table.copysets.assign(page, 1, holders)
            else:
                table.lose(page, 1, search.dead)
        self.region.set_busy(search.pages.start, len(search.pages), False)
