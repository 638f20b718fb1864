"""With replicas, carries the calls for synchronization objects between nodes and the leaders of companies.

`dsm.protocol.replication.stream` and `dsm.protocol.sync.replicated` are the two ends.  This module encodes
their messages, starts replication in a running cluster, and reports dead nodes and ranks to the companies
that this node leads.

When a host fails, its workers may die a moment before their manager.  So barriers of all ranks break for a
departed worker only if its node is still alive after a grace period.
"""

import struct
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import msgspec

from dsm.base.types import SyncObject
from dsm.errors import InternalError, UsageError, WireError
from dsm.manager.metadata.options import check_sync
from dsm.manager.sync.ordering import Ordering, decode_time, encode_time
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.replication.stream import CallStream
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.home_calls import HomeCall
from dsm.protocol.sync.machine import Casualties, NodeOutlived, NumberedReply, SyncMachine
from dsm.protocol.sync.replicated import ReplicatedHomes
from dsm.protocol.sync.state import Reply
from dsm.protocol.vector_time import Time
from dsm.protocol.wire.calls import SyncKind, append_values, split_values
from dsm.protocol.wire.companies import NO_LEADER
from dsm.protocol.wire.header import Fields

#: Flag of a message whose payload starts with a company, a serial number and an acknowledgement.
NUMBERED = 1
_NUMBERS = struct.Struct("<HQQ")


@dataclass(eq=False, repr=False)
class SyncReplicas:
    """This node's streams to all companies, and the companies that it leads."""

    #: This node's part in the companies, and its memory ordering.
    _replicator: Replicator
    _ordering: Ordering
    #: ``send(node, kind, object, count, ticket, a, b, payload, flags)`` queues a message.
    _send: Callable[[int, int, int, int, int, int, int, bytes, int], None]
    #: ``replied(reply, time)`` handles each reply to this node exactly once.
    _replied: Callable[[Reply, Time], None]
    #: Calls its argument when the grace period has passed.
    _after_grace: Callable[[Callable[[], None]], None]

    def __post_init__(self) -> None:
        self._node = self._replicator.node
        self.homes = ReplicatedHomes(self._replicator, time.monotonic_ns, self._deliver)
        self._streams: dict[int, CallStream[HomeCall]] = {}
        #: Nodes with which this home may still have unnumbered messages in flight.
        self._unflushed: set[int] = set()
        #: Ranks without a process -> their nodes; and those that are within their grace period -> a token.
        self._missing: Mapping[int, int] = {}
        self._recent: dict[int, object] = {}
        self._replicator.on_new_leader.append(self._new_leader)

    # -- starting replication ----------------------------------------------------------------------------

    def start(self, home: SyncHome) -> None:
        """Start replicating the objects of this node's own company."""
        self.homes.led[self._node] = SyncMachine(home, self._ordering.times)
        self._unflushed = (
            set(self._replicator.group_config.nodes) - {self._node} if home.has_objects else set()
        )
        if self._unflushed:  # ordering rule 32
            self._replicator.hold_fill()
        for node in self._unflushed:
            self._send(node, SyncKind.FLUSH, 0, 0, 0, 0, 0, b"", 0)
        self._report_casualties()

    def receive_flush(self, node: int, fields: Fields, payload: memoryview) -> None:
        """Answer FLUSH, or handle the answer."""
        if fields.kind == SyncKind.FLUSH:
            self._send(node, SyncKind.FLUSHED, 0, 0, 0, 0, 0, b"", 0)
        else:
            self._flushed(node)

    def _flushed(self, node: int) -> None:
        if self._unflushed == {node}:
            self._replicator.resume_fill()
        self._unflushed.discard(node)

    # -- calls -------------------------------------------------------------------------------------------

    def send(self, company: int, call: HomeCall) -> bool:
        """Send a call to a company; return False if the company is lost."""
        if company not in self._streams and not self.survives(company):
            return False
        self._stream(company).send(call)
        return True

    def _stream(self, company: int) -> CallStream[HomeCall]:
        if company not in self._streams:
            leader = self._replicator.leader(company)
            if leader == self._node and company not in self.homes.led:
                leader = company  # other services take over first; `_new_leader` will follow
            self._streams[company] = CallStream(partial(self._transmit, company, leader))
        return self._streams[company]

    def _transmit(self, company: int, leader: int, call: HomeCall, serial: int, received: int) -> None:
        call.serial, call.received = serial, received
        if leader == self._node:
            self.serve(company, call)
            return
        payload = _NUMBERS.pack(company, call.serial, call.received)
        if call.created is not None:
            payload += msgspec.msgpack.encode(call.created)
        elif call.kind == SyncKind.FORGET:
            payload += encode_time(call.time)
        elif call.time:
            payload += encode_time(self._ordering.time)
        payload, flags = append_values(payload, NUMBERED, call.value)
        self._send(leader, call.kind, call.object, call.worker, call.ticket, call.a, call.b, payload, flags)

    def receive_call(self, call: HomeCall, flags: int, payload: memoryview) -> None:
        """Complete another node's call from its payload, and serve it; raise `WireError` if it is invalid."""
        company = self._node
        if flags & NUMBERED:
            company, call.serial, call.received, payload = _split(payload)
        if call.kind != SyncKind.CREATE:
            call.time = self._ordering.read_call(call, payload)
            self.serve(company, call)
            return
        try:
            info = call.created = msgspec.msgpack.decode(payload, type=SyncObject)
            check_object(info, company)
            self.serve(company, call)
        except (msgspec.MsgspecError, ValueError, InternalError) as error:
            raise WireError(f"node {call.node} opened an invalid object: {error}") from None

    def serve(self, company: int, call: HomeCall) -> None:
        """Execute a call as the company's leader."""
        self.homes.call(company, call)
        if call.kind == SyncKind.REMOVE_WORKER:
            self._watch(company, self.homes.led[company].home.doubts() & {(call.node, call.worker)})

    # -- replies -----------------------------------------------------------------------------------------

    def _deliver(self, company: int, numbered: NumberedReply) -> None:
        reply = numbered.reply
        object_time = self.homes.led[company].times.of(reply.object) if reply.ticket else ()
        if reply.node != self._node:
            payload = _NUMBERS.pack(company, numbered.serial, numbered.executed)
            payload += self._ordering.reply_payload(reply.node, object_time)
            payload, flags = append_values(payload, NUMBERED, reply.values)
            fields = reply.object, reply.status, reply.ticket, 0, reply.result
            self._send(reply.node, SyncKind.REPLY, *fields, payload, flags)
        elif self._stream(company).accept(numbered.serial, numbered.executed):
            self._replied(reply, object_time)

    def receive_reply(self, node: int, fields: Fields, payload: memoryview) -> None:
        """Handle a numbered reply; raise `WireError` if it is invalid."""
        flags, number = fields.flags, fields.region
        status, ticket, result = fields.count, fields.request, fields.value
        payload, values = split_values(payload, flags)
        company, serial, executed, payload = _split(payload)
        if not self.homes.led or self._replicator.leader(company) != node:
            raise WireError(f"node {node} replied for company {company}, which it does not lead")
        object_time = decode_time(payload)
        if self._stream(company).accept(serial, executed):
            self._replied(Reply(self._node, ticket, status, result, number, values=values), object_time)

    # -- deaths ------------------------------------------------------------------------------------------

    def survives(self, company: int) -> bool:
        """Return whether a company has a leader."""
        companies = self._replicator.group_config.companies
        return any(each.number == company and each.leader != NO_LEADER for each in companies)

    def _new_leader(self, company: int) -> None:
        if company in self.homes.led:
            self._watch(company, self.homes.led[company].home.doubts())  # the old leader's timers are lost
        if not self.survives(company):
            self._streams.pop(company, None)
        elif company in self._streams:
            self._streams[company].redirect(
                partial(self._transmit, company, self._replicator.leader(company))
            )

    def remove_node(self, node: int) -> None:
        """Remove a dead node's threads and ranks."""
        self._report_casualties(node)
        self._flushed(node)

    def set_missing_ranks(self, missing: Mapping[int, int]) -> None:
        """Record which ranks have no process, and the node on which each one ran."""
        new, self._missing = missing.keys() - self._missing.keys(), dict(missing)
        token = object()

        def expire() -> None:
            self._recent = {rank: each for rank, each in self._recent.items() if each is not token}
            self._report_casualties()

        if new and self.homes.led:
            self._recent |= dict.fromkeys(new, token)
            self._after_grace(expire)
        self._report_casualties()

    def _watch(self, company: int, workers: set[tuple[int, int]]) -> None:
        for worker in sorted(workers):
            self._after_grace(partial(self.homes.execute, company, NodeOutlived(*worker)))

    def _report_casualties(self, *dead: int) -> None:
        """Report all losses so far, because an earlier leader may have missed some (ordering rule 33)."""
        living, missing = set(self._replicator.group_config.nodes), self._missing.items()
        founders = {each.number for each in self._replicator.group_config.companies}
        casualties = Casualties(
            frozenset({*founders, *dead, *self._missing.values()} - living),
            tuple(sorted(rank for rank, node in missing if node not in living)),
            {rank: node for rank, node in missing if node in living and rank not in self._recent},
        )
        for company in self.homes.led:
            self.homes.execute(company, casualties)


def check_object(info: SyncObject, home: int) -> None:
    """Raise `WireError` unless another node has described a valid object whose home is `home`."""
    if info.home != home or not 0 < info.object < 1 << 32:
        raise WireError(
            f"invalid announcement: the home of object {info.object} is node {info.home}, not node {home}"
        )
    try:
        check_sync(info.kind, info.name, info.value, info.bounded)
    except UsageError as error:
        raise WireError(f"another node announced an invalid object: {error}") from None


def _split(payload: memoryview) -> tuple[int, int, int, memoryview]:
    if len(payload) < _NUMBERS.size:
        raise WireError(f"a numbered message has only {len(payload)} bytes")
    company, serial, acknowledged = _NUMBERS.unpack_from(payload)
    return company, serial, acknowledged, payload[_NUMBERS.size :]
