"""One node's part in the job's barrier, as `TreeBarriers` and ``tree_barrier.c`` drive the update protocol.

Node 0 lends the barrier after an ordinary round.  Any node may close it, and resubmits its thread; the home
then recalls the loan.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial

from dsm._native import lib
from dsm.protocol.coherence.page_table.copysets import node_set, nodes_of
from dsm.protocol.sync.barrier_tree import Route, add_routes, make_branches
from dsm.protocol.sync.queue import NO_NODE


class Barrier:
    """`send(node, method, *arguments)` calls a method of another node's barrier, or of this one's."""

    def __init__(self, node, parties, updates, send, wake):
        self._node, self._parties, self._updates, self._send, self._wake = node, parties, updates, send, wake
        #: The rounds that this node's thread has left, and whether it is waiting in the next.
        self.rounds, self._is_seated = 0, False
        self._loan, self.branch, self._is_released = 0, None, False
        #: (loan, round) -> child -> its deliveries.
        self._arrivals = defaultdict(dict)
        self._own = ()
        #: At the home: the completed rounds, the callers of the next, and the nodes of the current loan.
        self._completed, self._callers, self._borrowers, self._unconfirmed = 0, set(), (), set()

    # -- the home ------------------------------------------------------------------------------------------

    def lend(self):
        """Return the arguments of `on_branch` for each node."""
        branches = make_branches(0, [(node, 0, 0) for node in self._parties], False)
        add_routes(branches)
        self._updates.begin_counting()
        self._borrowers = tuple(branches)
        return {node: (self._loan + 1, self._completed, _frozen(branch)) for node, branch in branches.items()}

    def _recall(self):
        borrowers, self._borrowers = self._borrowers, ()
        self._unconfirmed.update(borrowers)
        for node in borrowers:
            self.on_recall() if node == 0 else self._send(node, "on_recall")

    def on_call(self, node, round):
        self._recall()
        if round < self._completed:
            self._send(node, "on_reply")
            return
        self._callers.add(node)
        if self._callers == set(self._parties):
            self._completed, self._callers = self._completed + 1, set()
            for borrower, arguments in ({} if self._unconfirmed else self.lend()).items():
                self.on_branch(*arguments) if borrower == 0 else self._send(borrower, "on_branch", *arguments)
            for party in self._parties:
                self._send(party, "on_reply")

    def on_closed(self, loan):
        if loan == self._loan:
            self._recall()

    def on_ended(self, node):
        self._unconfirmed.remove(node)

    # -- every node ----------------------------------------------------------------------------------------

    def on_branch(self, loan, round, branch):
        self._loan, self._round, self.branch = loan, round, branch
        self._restart()

    def _restart(self):
        self._own, self._is_released = (), self._node not in self._parties
        self._advance()

    def on_recall(self):
        self.close()
        self._updates.end_counting(partial(self._send, 0, "on_ended", self._node))

    def close(self):
        self._recall()
        was_open, self.branch = self.branch is not None, None
        if was_open and self._updates.status.is_in_round and self._node != 0:
            self._send(0, "on_closed", self._loan)
        if was_open and self._is_seated:
            self._call()

    def _call(self):
        self._is_seated = False
        self._updates.release(partial(self._send, 0, "on_call", self._node, self.rounds))

    def on_reply(self):
        self.rounds, self._is_seated = self.rounds + 1, False
        self._wake()

    def arrive(self):
        if self.branch is None:
            self._call()
            return
        self._is_seated = True
        lib.dsm_round_begin(self._updates.native, node_set(self._parties))
        self._updates.when_released(
            lib.dsm_round_release(self._updates.native), partial(self._released, self._loan)
        )

    def _released(self, loan):
        if self.branch and loan == self._loan:
            self._own = tuple(
                (self._node, it) for it in nodes_of(lib.dsm_round_receivers(self._updates.native))
            )
            self._is_released = True
            self._advance()

    def on_arrive(self, loan, round, child, deliveries):
        self._arrivals[loan, round][child] = deliveries
        self._advance()

    def _advance(self):
        if not (self.branch and self._is_released):
            return
        parent, children, routes = self.branch
        arrived = self._arrivals[self._loan, self._round]
        if len(arrived) < len(children):
            return
        self._is_released = False
        self._own += tuple(it for child in children for it in arrived[child])
        del self._arrivals[self._loan, self._round]
        if parent == NO_NODE:
            self._completed += 1
            lib.dsm_round_count(self._updates.latest_round)
            self.on_proceed(self._loan, ())
        else:
            upwards = tuple(it for it in self._own if routes[it[1]] == Route.PARENT)
            self._send(parent, "on_arrive", self._loan, self._round, self._node, upwards)

    def on_proceed(self, loan, deliveries):
        if not self.branch or loan != self._loan:
            return
        (_, children, routes), deliveries = self.branch, self._own + deliveries
        senders = node_set(sender for sender, receiver in deliveries if receiver == self._node)
        lib.dsm_round_end(self._updates.native, senders)
        for position, child in enumerate(children):
            downwards = tuple(it for it in deliveries if routes[it[1]] == Route.CHILD + position)
            self._send(child, "on_proceed", loan, downwards)
        self._round += 1
        self._restart()
        if self._node in self._parties:
            self.on_reply()


def _frozen(branch):
    return branch.parent, tuple(branch.children), branch.routes
