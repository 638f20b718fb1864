"""Sends requests about pools to the nodes that have them, and repeats the requests after a takeover."""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from dsm.manager.peers.membership import Membership
from dsm.manager.peers.rpc import Fanout
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.memory import heaps
from dsm.protocol.wire.monitoring.status import SilentNode
from dsm.system.loop import CallLater

#: Called with a pool's reply, or with None if the pool is lost or did not reply in time.
OnReply = Callable[[heaps.NodeReply | None], None]


class PoolRouter:
    """``answer(request, reply)`` handles the requests that reach this node, including its own."""

    def __init__(
        self,
        members: Membership,
        call_later: CallLater,
        replicator: Replicator,
        answer: Callable[[heaps.PoolRequest, Callable[[heaps.PoolReply], None]], None],
    ) -> None:
        self._members = members
        self._replicator = replicator
        self._answer = answer
        self._requests: Fanout[heaps.PoolReply] = Fanout(
            members, call_later, MetaKind.ASK_HEAP, MetaKind.HEAP, answer
        )
        self._serials = itertools.count(1)
        #: The serial numbers of unanswered requests, in ascending order.
        self._unanswered: OrderedDict[int, None] = OrderedDict()
        #: Requests whose link broke.  They wait for the coordinator to declare one of its ends dead.
        self._retries: list[Callable[[], None]] = []
        members.on_node_lost.subscribe(self._retry)  # after the fanout, whose failed requests it repeats

    def ask(
        self,
        company: int,
        body: heaps.NodeRequest,
        then: OnReply,
        request_id: heaps.PoolRequestId | None = None,
    ) -> None:
        """Have the pool of a company carry out a request exactly once."""
        if not self._replicator.group_config.replicas or (
            company == self._members.node and request_id is None
        ):
            self._send(company, heaps.PoolRequest(body), then)
            return
        serial = next(self._serials)
        self._unanswered[serial] = None

        def answered(reply: heaps.NodeReply | None) -> None:
            del self._unanswered[serial]
            then(reply)

        request_id = request_id or heaps.PoolRequestId(
            self._members.node, serial, next(iter(self._unanswered))
        )
        self._send(company, heaps.PoolRequest(body, company, request_id), answered)

    def _send(self, company: int, request: heaps.PoolRequest, then: OnReply) -> None:
        def replied(reply: heaps.PoolReply | None) -> None:
            if (
                reply is None
                and request.request_id
                and self._replicator.leader(company) in self._members.nodes
            ):
                self._retries.append(partial(self._send, company, request, then))
            else:
                then(None if reply is None else reply.body)

        leader = self._replicator.leader(company)
        if leader == self._members.node:
            self._answer(request, replied)
        else:
            self._requests.ask_one(leader, request, replied)

    def ask_briefly(self, company: int, body: heaps.NodeRequest, then: OnReply) -> None:
        """Ask the pool of a company, and wait only for a limited time."""
        leader = self._replicator.leader(company)
        self._requests.ask(
            [leader],
            heaps.PoolRequest(body, None if leader == company else company),
            lambda replies, silent: then(None if silent else replies[leader].body),
        )

    def ask_all(
        self, body: heaps.NodeRequest, then: Callable[[dict[int, heaps.NodeReply], tuple[int, ...]], None]
    ) -> None:
        """Send a request to every node, including this one, and call `then(replies, silent)`.

        The silent nodes are those that did not reply in time or, without replicas, were lost.
        """
        members, asked = self._members, set(self._members.nodes)

        def gathered(replies: dict[int, heaps.PoolReply], silent: tuple[SilentNode, ...]) -> None:
            nodes, replicas = tuple(each.node for each in silent), self._replicator.group_config.replicas
            if replicas and asked.difference(members.nodes):
                self.ask_all(body, then)
            elif replicas and set(nodes) - {members.node, *members.links}:
                self._retries.append(partial(self.ask_all, body, then))
            else:
                then({node: reply.body for node, reply in replies.items()}, nodes)

        self._requests.ask(asked, heaps.PoolRequest(body), gathered)

    def _retry(self, _dead: int) -> None:
        """Ask the successors of a dead node."""
        retries, self._retries = self._retries, []
        for retry in retries:
            retry()
