"""Sends requests from this node to other nodes, and collects the replies.

* `CoordinatorClient` asks the coordinator.
* `Fanout` asks several nodes and collects their answers.
* `Announcer` sends a change from the coordinator to every node, and waits until all nodes have carried it
  out.

None of them waits for a node that is lost.
"""

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import msgspec

from dsm.errors import DSMError, Status, WireError
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.link import Link
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.messaging import Sender
from dsm.protocol.replication.stream import CallStream
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.address import show_address
from dsm.protocol.wire.control import Failed
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring.status import SilentNode
from dsm.system.loop import CallLater

_Ask = Callable[[int, meta.WorkerQuestion, Callable[[meta.Reply], None]], None]


class RequestNumbers:
    """Numbers for the header's 32-bit request field, which a busy node runs through within a week."""

    def __init__(self) -> None:
        #: A reply with a higher number answers no request.
        self.issued = 0

    def take(self, unanswered: Container[int]) -> int:
        """Return the next number that is neither 0 nor in use."""
        while True:
            self.issued += 1
            if (number := self.issued & 0xFFFFFFFF) and number not in unanswered:
                return number


# -- the coordinator -------------------------------------------------------------------------------------


class _Call(NamedTuple):
    worker: int
    question: meta.Question
    received: tuple[int, ...]
    then: Callable[[meta.Reply], None]


class CoordinatorClient:
    """Sends questions to the coordinator, whether it runs on this node or on another one.

    With etcd, it repeats the unanswered questions to a new coordinator, which executes each of them once.

    Parameters
    ----------
    members
        Has the link to the coordinator.
    """

    def __init__(self, members: Membership) -> None:
        self._members = members
        self._stream: CallStream[_Call] = CallStream(self._transmit)
        #: The serial number of each question on the link, by the request number in its header.
        self._on_link: dict[int, int] = {}
        self._numbers = RequestNumbers()
        #: The node that has the unanswered questions.
        self._asked = members.coordinator
        #: With etcd: questions that were answered since the latest one was sent.
        self._received: list[int] = []
        #: Unanswered questions whose workers the coordinator has removed.  Repeating one would revive them.
        self._abandoned: set[int] = set()
        #: `Coordinator.ask` if the coordinator runs on this node.
        self._local: _Ask | None = None
        members.on(MetaKind.REPLY, self._receive, Sender.COORDINATOR)
        members.on_adopted.subscribe(self._repeat)

    def connect_locally(self, ask: _Ask) -> None:
        """Pass questions to the coordinator on this node, once it has announced itself."""
        self._local = ask

    def tell(self, worker: int, question: meta.Question) -> None:
        """Like `ask`, but ignore the reply."""
        self.ask(worker, question, lambda reply: None)

    def ask(self, worker: int, question: meta.Question, then: Callable[[meta.Reply], None]) -> None:
        """Ask the coordinator on behalf of a worker, or of the node itself if `worker` is -1.

        Calls ``then(reply)`` once, possibly before this returns.
        """
        received, self._received = tuple(self._received), []
        self._stream.send(_Call(worker, question, received, then))

    def _transmit(self, call: _Call, serial: int, _received: int) -> None:
        members = self._members
        ask = meta.WorkerQuestion(call.worker, call.question, serial if members.etcd else 0, call.received)
        if self._local is not None and self._asked == members.node:
            self._local(members.node, ask, partial(self._answered, serial))
        elif link := members.links.get(self._asked):
            number = self._numbers.take(self._on_link)
            self._on_link[number] = serial
            members.send(link, MetaKind.ASK, ask, number)
        elif not members.etcd:  # lost in this round of the loop
            why = "the coordinator is lost, so this node shuts down"
            self._answered(serial, Failed(Status.NODE_LOST, why))

    def _repeat(self) -> None:
        if self._asked != self._members.coordinator:
            for serial in sorted(self._abandoned):
                self._answered(serial, Failed(Status.CLOSED, "the worker has exited"))
            self._asked = self._members.coordinator
            self._on_link.clear()
            self._stream.redirect(self._transmit)

    def _receive(self, _link: Link, number: int, answer: meta.CoordinatorAnswer) -> None:
        if number not in self._on_link:
            raise WireError(
                f"the coordinator replied to request {number}, which was never sent or was already answered"
            )
        self._answered(self._on_link.pop(number), answer.body)

    def _answered(self, serial: int, reply: meta.Reply) -> None:
        call = self._stream.complete(serial)
        assert call is not None, "a coordinator answers each question once"
        if self._members.etcd:
            self._received.append(serial)
            self._abandoned.discard(serial)
            if isinstance(call.question, meta.WorkerGone):
                gone, unanswered = call.question.worker, self._stream.sent.items()
                self._abandoned.update(it for it, each in unanswered if it < serial and each.worker == gone)
        call.then(reply)


# -- several nodes ---------------------------------------------------------------------------------------

#: How long `Fanout.ask` waits for answers.
TIMEOUT_S = 1.5

#: Called with the answers by node, and with what is known about the nodes that did not answer.
type Gathered[T] = Callable[[dict[int, T], tuple[SilentNode, ...]], None]


class _Question[T](msgspec.Struct):
    """A question that is waiting for answers."""

    asked: set[int]
    missing: set[int]
    then: Gathered[T]
    check: Callable[[T], None]
    answers: dict[int, T] = {}


@dataclass(eq=False, repr=False)
class Fanout[T]:
    """Sends questions of one kind to several nodes."""

    #: Live nodes and the links to them.
    _members: Membership
    #: Schedules a callback on the event loop.
    _call_later: CallLater
    #: The message kinds of a question and its answer.
    _kind: MetaKind
    _reply_kind: MetaKind
    #: Handles the questions that this node receives: ``answer(body, reply)`` calls ``reply(answer)`` once,
    #: immediately or later.
    _answer: Callable[[Any, Callable[[T], None]], None]

    def __post_init__(self) -> None:
        self._numbers = RequestNumbers()
        self._waiting: dict[int, _Question[T]] = {}
        self._members.on(self._kind, self._asked)
        self._members.on(self._reply_kind, self._replied)
        self._members.on_node_lost.subscribe(self._node_lost)

    def ask(
        self,
        nodes: Iterable[int],
        body: object,
        then: Gathered[T],
        check: Callable[[T], None] = lambda answer: None,
        *,
        timeout_s: float | None = TIMEOUT_S,
    ) -> None:
        """Ask several nodes, which may include this one.

        Parameters
        ----------
        nodes
            Numbers of the nodes to ask.  Nodes that are not alive count as silent.
        body
            The question; None for a kind without payload.
        then
            Called once as ``then(answers, silent)``, possibly before this returns.  The silent nodes are in
            ascending order.
        check
            Raises `WireError` if its argument does not answer this question.
        timeout_s
            The longest wait; None: no limit.
        """
        asked = set(nodes)
        members = self._members
        number = self._numbers.take(self._waiting)
        question = _Question(asked, asked.intersection(members.nodes), then, check)
        self._waiting[number] = question
        for node in question.missing - {members.node}:
            link = members.reach(node)
            if link is None:
                question.missing.discard(node)
            else:
                members.send(link, self._kind, body, number)
        if members.node in question.missing:
            self._answer(body, lambda answer: self._answered(number, members.node, answer))
        elif not question.missing:
            self._finish(number)
        if number in self._waiting and timeout_s is not None:
            self._call_later(timeout_s, lambda: self._finish(number))

    def ask_one(self, node: int, body: object, then: Callable[[T | None], None]) -> None:
        """Ask one other node, and wait without a timeout.  Calls ``then(None)`` if the node is lost."""
        self.ask({node} - {self._members.node}, body, lambda found, _: then(found.get(node)), timeout_s=None)

    def _node_lost(self, node: int) -> None:
        """Stop waiting for a node that is dead."""
        for number, question in list(self._waiting.items()):
            if node in question.missing:
                self._settle(number, question, node)

    def _asked(self, link: Link, request: int, body: object) -> None:
        """Answer another node."""

        def reply(answer: T) -> None:
            if not link.closed:
                self._members.send(link, self._reply_kind, answer, request)

        self._answer(body, reply)

    def _replied(self, link: Link, request: int, answer: T) -> None:
        """Record another node's answer, unless it has arrived too late."""
        node = link.node
        question = self._waiting.get(request)
        if question is None:
            if not 0 < request <= self._numbers.issued:
                raise WireError(f"node {node} replied to request {request}, which was never sent")
            return
        if node not in question.asked:
            raise WireError(f"node {node} replied to request {request}, which was not sent to it")
        if node in question.missing:
            question.check(answer)
            self._answered(request, node, answer)

    def _answered(self, number: int, node: int, answer: T) -> None:
        question = self._waiting.get(number)
        if question is not None:
            question.answers[node] = answer
            self._settle(number, question, node)

    def _settle(self, number: int, question: _Question[T], node: int) -> None:
        question.missing.discard(node)
        if not question.missing:
            self._finish(number)

    def _finish(self, number: int) -> None:
        question = self._waiting.pop(number, None)
        if question is not None:
            silent = sorted(question.asked - question.answers.keys())
            links = self._members.links
            question.then(question.answers, tuple(_silent(node, links.get(node)) for node in silent))


def _silent(node: int, link: Link | None) -> SilentNode:
    """Return what is known about a node that did not answer."""
    if link is None or link.closed or not link.is_attached:
        return SilentNode(node)
    try:
        here, there = link.sock.getsockname(), link.sock.getpeername()
    except OSError:
        return SilentNode(node)
    return SilentNode(node, show_address(*there[:2]), show_address(*here[:2]))


# -- announcements from the coordinator ------------------------------------------------------------------

#: A placeholder that stays in the set of missing nodes until all messages of an announcement have been sent.
_SENDING = -1


class Announcer:
    """Announces the coordinator's changes to the nodes of the cluster.

    Parameters
    ----------
    members
        Links and live nodes.  This node is the coordinator.
    store
        An announcement waits until the store's changes are durable.
    """

    def __init__(self, members: Membership, store: MetadataStore) -> None:
        self._members = members
        self._store = store
        self._numbers = RequestNumbers()
        #: Request -> the nodes that have yet to acknowledge it, and what to call once all have done so.
        self._waiting: dict[int, tuple[set[int], Callable[[], None]]] = {}
        members.on(MetaKind.ACKNOWLEDGE, lambda link, request, _: self._acknowledged(link.node, request))

    def announce(
        self,
        kind: MetaKind,
        done: Callable[[], None],
        body: object = None,
        number: int = 0,
        nodes: Iterable[int] | None = None,
        failed: Callable[[DSMError], None] | None = None,
    ) -> None:
        """Carry out a change on this node first, then tell the other nodes to carry it out.

        Parameters
        ----------
        kind, body, number
            The message; see `Messenger.send`.
        done
            Called when every node has acknowledged the change or is lost, possibly before this returns.  A
            node that is still joining gets the message, but `done` does not wait for it: it may hang, and it
            has no workers yet.
        nodes
            Numbers of the nodes (default: all).
        failed
            Called instead of `done` if this node cannot carry out the change.  No other node gets the message
            then.
        """
        members = self._members

        def send() -> None:
            targets = {*members.nodes, *members.links} if nodes is None else set(nodes)
            request = self._numbers.take(self._waiting)
            links = [link for node, link in members.links.items() if node in targets]
            self._waiting[request] = {_SENDING, *targets.intersection(members.nodes)}, done
            if members.node in targets:
                try:
                    content = number if body is None else body
                    members.carry_out(kind, content, lambda: self._acknowledged(members.node, request))
                except DSMError as error:
                    del self._waiting[request]
                    if failed is None:
                        raise
                    failed(error)
                    return
            for link in links:
                members.send(link, kind, body, request, number)
            self._acknowledged(_SENDING, request)

        self._store.when_durable(send)

    def _acknowledged(self, node: int, request: int) -> None:
        if request > self._numbers.issued:  # messages that need no acknowledgement have request number 0
            raise WireError(f"node {node} acknowledged request {request}, which was never made")
        if request in self._waiting:
            missing, done = self._waiting[request]
            missing.discard(node)
            if not missing:
                del self._waiting[request]
                done()

    def node_lost(self, node: int) -> None:
        """Stop waiting for a node that is dead."""
        for request in list(self._waiting):
            self._acknowledged(node, request)
