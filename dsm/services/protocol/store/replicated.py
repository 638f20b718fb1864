"""Runs the store on the leader of company 0, so that a backup can continue where the leader stopped.

After each event, the host sends one batch to the backups: the records that changed, the answers and notices
that resulted, and the number of the message that caused them.  Only when that batch is safe do the answers
leave (ordering rule 37).  Reads take the same path, so a leader that was declared dead answers nothing.

Deadlines use the store's own clock, which stands still during a takeover.  So no lock or cached copy expires
early on the new leader (ordering rule 39).
"""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from dsm.base.limits import MAX_NODES
from dsm.errors import WireError
from dsm.protocol.replication.ledger import Key, Ledger
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.replication.stream import AnswerLog
from dsm.protocol.replication.tracker import RecordKind
from dsm.protocol.wire.companies import Topic
from dsm.services.protocol.store.dispatcher import Dispatcher, StoreCall
from dsm.services.protocol.wire.store.framing import STORE_COMPANY, Forwarded

_encode = msgspec.msgpack.Encoder().encode
#: While requests are waiting, the backups get the time at least this often.
_CLOCK_S = 1.0


class ProxyProgress(msgspec.Struct, array_like=True):
    """The serial numbers of the last messages from and to a node's proxy."""

    received: int = 0
    sent: int = 0


class StoreHost:
    """Every node has a host, which stays empty until the node leads the store.

    Parameters
    ----------
    dispatcher
        Has all its services, and no state yet.
    replicator
        Where the host registers.
    send
        ``send(node, message)`` queues a message for the proxy of a node, which may be this one.
    clock
        Returns monotonic seconds.
    is_alive
        Returns whether a node is a member of the cluster.
    """

    def __init__(
        self, dispatcher: Dispatcher, replicator: Replicator, send: Callable[[int, Forwarded], None],
        clock: Callable[[], float], is_alive: Callable[[int], bool],
    ) -> None:  # fmt: skip
        self._dispatcher = dispatcher
        self._replicator = replicator
        self._send = send
        self._clock = clock
        self._is_alive = is_alive
        self._offset = self._recorded_at = 0.0
        self._decode = msgspec.msgpack.Decoder(dispatcher.request_type()).decode
        self._proxies: defaultdict[int, ProxyProgress] = defaultdict(ProxyProgress)
        #: The messages that the proxies have not acknowledged.
        self._output: AnswerLog[Forwarded] = AnswerLog(partial(dispatcher.tracker.mark, "output"))
        #: Actions outside the store, which wait until the current event is safe.
        self.effects: list[Callable[[], None]] = []
        tracker = self._tracker = dispatcher.tracker
        tracker.active = True
        tracker.keep("proxy", ProxyProgress, self._proxies)
        tracker.kinds["clock"] = RecordKind(float, lambda: [()], lambda: dispatcher.now, self._set_clock)
        tracker.kinds["output"] = self._output.records(Forwarded)
        waiting: Any = tuple
        tracker.kinds["postponed"] = RecordKind(
            waiting[int, float, dispatcher.request_type()],
            lambda: (call.key for call in dispatcher.postponed),
            lambda *call: dispatcher.postponed.get(StoreCall(*call)),
            lambda *record: dispatcher.postponed.update({StoreCall(*record[:3]): record[3]}),
        )
        self._ledger = Ledger(
            replicator,
            Topic.STORE,
            lambda company: tracker.records() if company == STORE_COMPANY else (),
            self._take_over,
        )

    @property
    def is_leader(self) -> bool:
        """Whether this node serves the store."""
        return self._replicator.leader(STORE_COMPANY) == self._replicator.node

    def _now(self) -> float:
        return max(self._dispatcher.now, self._clock() + self._offset)

    def _set_clock(self, now: float) -> None:
        self._dispatcher.now, self._offset = now, now - self._clock()

    # -- events ------------------------------------------------------------------------------------------

    def receive(self, node: int, message: Forwarded) -> None:
        """Handle a message from a node's proxy; raise `WireError` if it is invalid."""
        if not self.is_leader or message.serial > self._proxies[node].received + 1:
            raise WireError(f"node {node} sent message {message.serial} to the store out of order")
        if self._is_repeated(node, message):
            return
        try:
            request = self._decode(message.body) if message.body else None
        except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
            raise WireError(f"node {node} forwarded a malformed store request: {error}") from None
        self._proxies[node].received = message.serial
        self._tracker.mark("proxy", node)
        self._output.forget_below(node, message.seen + 1)
        connection = message.connection * MAX_NODES + node
        if request is None:
            self._dispatcher.disconnected(connection, self._now())
        else:
            self._dispatcher.receive(connection, message.number, request, self._now())
        self.commit(node)

    def _is_repeated(self, node: int, message: Forwarded) -> bool:
        return message.serial <= self._proxies[node].received

    def tick(self) -> bool:
        """Handle the deadlines that have passed; return whether others are pending."""
        if not self.is_leader:
            return False
        busy = self._dispatcher.tick(self._now())
        if busy and self._now() > self._recorded_at + _CLOCK_S:
            self._tracker.mark("clock")
        self.commit()
        return busy

    def remove_dead(self) -> None:
        """Close the connections of dead nodes."""
        dispatcher = self._dispatcher
        for node in [each for each in self._proxies if not self._is_alive(each)]:
            del self._proxies[node]
            self._tracker.mark("proxy", node)
            self._output.remove_caller(node)
            for connection in [*dispatcher.session_of, *dispatcher.gateways]:
                if connection % MAX_NODES == node:
                    dispatcher.disconnected(connection, self._now())
        self.commit()

    def _take_over(self, company: int, records: dict[Key, bytes]) -> None:
        if company != STORE_COMPANY:
            return
        [term] = [each.term for each in self._replicator.group_config.companies if each.number == company]
        self._tracker.restore(records)
        output = [(node, each) for (node, _), each in self._output.items()]
        self._reveal(output + list(map(self._acknowledgement, self._proxies)), [])
        self._dispatcher.resume(term)
        self.remove_dead()

    # -- output ------------------------------------------------------------------------------------------

    def commit(self, sender: int | None = None) -> None:
        """Replicate the results of an event, and then send them.  `sender` needs an acknowledgement."""
        tracker, output = self._tracker, []
        for address, number, body in self._dispatcher.outbox:
            connection, node = divmod(address, MAX_NODES)
            if (proxy := self._proxies.get(node)) is not None:
                proxy.sent += 1
                data = b"" if body is None else _encode(body)
                message = Forwarded(proxy.sent, proxy.received, connection, number, data)
                self._output.keep(node, proxy.sent, message)
                output.append((node, message))
                tracker.mark("proxy", node)
        self._dispatcher.outbox.clear()
        if not tracker.changed and not self.effects:
            return
        if sender is not None and all(node != sender for node, _ in output):
            output.append(self._acknowledgement(sender))
        tracker.mark("clock")
        self._recorded_at = self._dispatcher.now
        if self._replicator.has_backups(STORE_COMPANY):
            self._ledger.write(STORE_COMPANY, tracker.changes())
        tracker.changed.clear()
        effects, self.effects = self.effects, []
        self._reveal(output, effects)

    def _acknowledgement(self, node: int) -> tuple[int, Forwarded]:
        return node, Forwarded(0, self._proxies[node].received, 0, 0, b"")

    def _reveal(self, output: list[tuple[int, Forwarded]], effects: list[Callable[[], None]]) -> None:
        self._replicator.when_safe(STORE_COMPANY, partial(self._emit, output, effects))

    def _emit(self, output: list[tuple[int, Forwarded]], effects: list[Callable[[], None]]) -> None:
        for effect in effects:
            effect()
        for node, message in output:
            self._send(node, message)
