"""Sends requests about pools to the nodes that have them, and repeats the requests after a takeover."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from dsm.manager.peers.membership import Membership
from dsm.manager.peers.rpc import Fanout
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.replication.stream import CallStream
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.memory import heaps
from dsm.protocol.wire.monitoring.status import SilentNode
from dsm.system.loop import CallLater

#: Called with a pool's reply, or with None if the pool is lost or did not reply in time.
OnReply = Callable[[heaps.NodeReply | None], None]


class _Call(NamedTuple):
    body: heaps.NodeRequest
    then: OnReply
    #: Only the store numbers its own requests, because its next leader repeats them from another node.
    request_id: heaps.PoolRequestId | None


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
        #: With replicas: the unanswered requests, by company.
        self._streams: dict[int, CallStream[_Call]] = {}
        #: Work whose link broke, which waits for the coordinator to declare one of the link's ends dead: the
        #: companies whose streams are to be repeated, and the requests to all nodes.
        self._broken: set[int] = set()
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
        if company not in self._streams:
            self._streams[company] = CallStream(partial(self._transmit, company))
        self._streams[company].send(_Call(body, then, request_id))

    def _transmit(self, company: int, call: _Call, serial: int, _received: int) -> None:
        stream = self._streams[company]

        def replied(reply: heaps.NodeReply | None) -> None:
            if reply is None and self._replicator.leader(company) in self._members.nodes:
                self._broken.add(company)
            elif stream.complete(serial):
                call.then(reply)

        request_id = call.request_id or heaps.PoolRequestId(self._members.node, serial, stream.oldest)
        self._send(company, heaps.PoolRequest(call.body, company, request_id), replied)

    def _send(self, company: int, request: heaps.PoolRequest, then: OnReply) -> None:
        def replied(reply: heaps.PoolReply | None) -> None:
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
        broken, self._broken = self._broken, set()
        retries, self._retries = self._retries, []
        for company in sorted(broken):
            self._streams[company].redirect(partial(self._transmit, company))
        for retry in retries:
            retry()
