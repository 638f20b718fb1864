"""Routes calls for synchronization objects to the objects' homes.  The calls come from this node's threads
and from other nodes.

The home of an object serves its calls (`dsm.protocol.sync.home`): directly if the home is this node,
otherwise with one message and one reply.  Other modules do the rest:

* `dsm.manager.sync.calls` tracks the calls that are waiting for a reply;
* `dsm.manager.sync.ordering` performs the memory release before a call, and the memory acquire after its
  reply;
* `dsm.manager.sync.cached_locks` serves calls for locks that are lent to this node;
* `dsm.manager.sync.delegation` lets workers and C code handle the simple calls for locks, semaphores and
  atomics;
* `dsm.manager.sync.tree_barriers` lends barriers, and completes their rounds;
* `dsm.manager.sync.replicas` carries all calls and replies once the cluster has replicas.
"""

import time
from collections.abc import Callable, Mapping
from functools import partial

from dsm._native import OP_NO_REPLY, lib
from dsm.base.limits import MAX_WORKERS_PER_NODE
from dsm.base.types import SyncObject
from dsm.errors import InternalError, Status, WireError
from dsm.manager.events import Event
from dsm.manager.peers.link import Link
from dsm.manager.sync.cached_locks import Lending
from dsm.manager.sync.calls import NO_TICKET, PendingCalls, SlotCall, Stage
from dsm.manager.sync.delegation import Delegation
from dsm.manager.sync.local_barriers import LocalBarriers
from dsm.manager.sync.ordering import Ordering, decode_time, encode_time
from dsm.manager.sync.replicas import NUMBERED, SyncReplicas, check_object
from dsm.manager.sync.tree_barriers import TreeBarriers
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.sync.forgetting import Forget, decode_numbers
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.home_calls import HomeCall, execute_call
from dsm.protocol.sync.state import Description, Reply
from dsm.protocol.vector_time import Time
from dsm.protocol.wire.calls import (
    NO_RANK,
    RELAXED,
    RELEASING,
    UNLOCKING,
    WITH_VALUE,
    Cause,
    Op,
    SyncKind,
    append_values,
    cause_word,
    split_values,
    undo_steps,
)
from dsm.protocol.wire.header import Family, Fields, pack
from dsm.system.loop import CallLater

#: Seconds for which a cancelled call waits for its home's reply.  After that, the thread continues without a
#: reply.
WITHDRAW_S = 0.5

_SYNC = int(Family.SYNC)
_OPS = frozenset(int(op) for op in Op if op >= Op.LOCK_ACQUIRE)
_CANCEL, _REPLY, _REMOVE_WORKER = int(Op.CANCEL), int(SyncKind.REPLY), int(SyncKind.REMOVE_WORKER)
_PROCEED, _FORGET = int(SyncKind.PROCEED), int(SyncKind.FORGET)
_RECALL, _RETURN = int(SyncKind.RECALL), int(SyncKind.RETURN)
#: Operand `a` of a REPLY that lends the lock.
_LENT = 1
_BARRIER_OPS = (Op.BARRIER_WAIT, Op.BARRIER_RESET, Op.BARRIER_ABORT)


class Sync:
    """Synchronization on one node.

    Parameters
    ----------
    node
        Number of this node.
    links
        Live links by node number; the cluster's membership updates them.
    wake
        Wakes the thread that is waiting at a slot: ``wake(waiter, status, result)``.
    call_later
        Timer: ``call_later(seconds, callback)``.
    ordering
        Memory ordering of this node.
    timeout_ticks
        Number of `expire_calls` invocations after which a call that is not waiting for other threads fails;
        None: never.
    replicator
        This node's part in the companies; by default, it never gets replicas.
    grace_s
        With replicas, how long barriers wait for a departed worker's node to die too.
    reach
        Returns the link for sending to a node; see `Messenger.reach`.  By default, it opens no links.
    """

    def __init__(
        self,
        node: int,
        links: dict[int, Link],
        wake: Callable[[int, int, int], None],
        call_later: CallLater,
        ordering: Ordering,
        timeout_ticks: int | None = None,
        replicator: Replicator | None = None,
        grace_s: float = 0,
        reach: Callable[[int], Link | None] | None = None,
    ) -> None:
        self.node = node
        self.timeout_ticks = timeout_ticks
        self.epoch = 0
        #: Number of messages that no fast path has handled.
        self.python_events = 0
        self.ordering = ordering
        self.calls = PendingCalls()
        self.lending = Lending(node, self.calls, ordering, self._request, self._finish)
        self.home = SyncHome(self._may_lend, lambda: self.delegation.is_running and ordering.is_unused)
        self.reach = reach or links.get
        self._wake = wake
        self._call_later = call_later
        #: Objects that workers of this node have open, including those whose home has died.
        self.objects: dict[int, SyncObject] = {}
        self.on_removed: Event[SyncObject] = Event()
        #: The homes of all objects that were ever open here.  A worker can hold a lock that it has closed.
        self._homes: set[int] = set()
        #: Unanswered FORGETs by ticket.
        self._forgets: dict[int, Forget] = {}
        self.delegation = Delegation(node, self.objects, self.home, self.lending.locks, self.calls, ordering)
        #: The object of each one-way call that is still waiting for a memory release.
        self._unsent_releases: list[int] = []
        replicator = replicator or Replicator(node, lambda *_: None, lambda *_: None)
        replicator.on_enabled.append(self._start_replication)
        self._is_replicated = False
        self._local_barriers: LocalBarriers | None = None
        self.replicas = SyncReplicas(
            replicator,
            ordering,
            self._send,
            self._reply,
            partial(call_later, grace_s),
        )
        self.barriers = TreeBarriers(
            node,
            links,
            self.home.barriers,
            self.objects,
            ordering,
            self._send,
            wake,
            call_later,
            self._resubmit,
        )
        self._handlers: dict[int, Callable[[int, Fields, memoryview], None]] = {
            **dict.fromkeys((*_OPS, _RETURN, _REMOVE_WORKER, _FORGET), self._receive_call),
            **self.barriers.handlers,
            _REPLY: self._receive_reply,
            _RECALL: self._receive_recall,
        }
        self._servers = {_REMOVE_WORKER: self._serve_departure, _FORGET: self._serve_forget}

    def start(self, local_barriers: LocalBarriers) -> None:
        """Start using the node control block for barriers and their values."""
        self._local_barriers = local_barriers
        self.barriers.start(local_barriers)

    def set_epoch(self, epoch: int) -> None:
        """Put a new epoch into all later messages."""
        self.epoch = epoch

    def _may_lend(self, node: int) -> bool:
        """A home lends a lock to itself only to open a cell, or to avoid memory releases."""
        return node != self.node or self.delegation.is_running or self.ordering.has_releases

    def _start_replication(self) -> None:
        self.delegation.stop()
        self.barriers.stop()
        self._is_replicated = True
        self._handlers[SyncKind.CREATE] = self._receive_call
        self._handlers |= dict.fromkeys((SyncKind.FLUSH, SyncKind.FLUSHED), self.replicas.receive_flush)
        self.replicas.start(self.home)
        self.lending.return_all()

    # -- objects -------------------------------------------------------------------------------------------

    def create(self, info: SyncObject) -> None:
        """Become the home of an object; do nothing if this node is already its home."""
        self.home.create(info)
        self.delegation.add_object(info)

    def create_announced(self, info: SyncObject) -> None:
        """Become the home of an object that the coordinator announced; raise `WireError` if it is invalid."""
        if self._is_replicated:
            return  # `add_object` creates it, even if this node dies first
        check_object(info, self.node)
        try:
            self.create(info)
        except InternalError as error:
            raise WireError(f"the coordinator announced an invalid object: {error}") from None

    def add_object(self, info: SyncObject) -> None:
        """Remember an object that a worker of this node has opened."""
        if self._is_replicated and info.object not in self.objects:
            create = HomeCall(self.node, SyncKind.CREATE, info.object, 0, NO_TICKET, 0, 0, created=info)
            self.replicas.send(info.home, create)
        self.objects[info.object] = info
        self._homes.add(info.home)
        self.delegation.add_object(info)
        if self._local_barriers:
            self._local_barriers.round_buffers.add(info)

    def wind_down(self, numbers: list[int]) -> set[int]:
        """End the loans of objects that no worker has open; return those that still have a loan or calls."""
        for number in numbers:
            self.delegation.reclaim(number)
            self.lending.recall(number)
            self.barriers.close(number)
        called = {call.number for call in (self.calls.waiting | self.calls.withdrawn).values()}
        return {it for it in numbers if it in called or it in self.lending}

    def remove_object(self, number: int) -> None:
        """Undo `add_object`.  Later calls for the object end with CLOSED."""
        if info := self.objects.pop(number, None):
            self.on_removed(info)
        if self._local_barriers:
            self._local_barriers.round_buffers.remove(number)
        self.delegation.remove_object(number)
        self.barriers.remove_object(number)

    def end_calls(self, number: int) -> None:
        """End the unanswered calls for an object that was removed."""
        for ticket, call in self.calls.for_object(number).items():
            if call.stage is not Stage.ACQUIRING:
                self._finish(ticket, Status.CLOSED, 0)

    def flush(self, home: int, then: Callable[[], None]) -> None:
        """Call `then` once a home has executed all calls that this node's workers have made, or is lost."""
        # A new event, because `then` may run while the caller is still delivering replies.
        request = Forget(home, lambda _: self._call_later(0, then))
        self.ordering.after_calls(range(MAX_WORKERS_PER_NODE), partial(self.forget, request))

    def forget(self, request: Forget) -> None:
        """Send a FORGET."""
        ticket = self.calls.new_ticket()
        self._forgets[ticket] = request
        call = HomeCall(self.node, _FORGET, 0, 0, ticket, 0, 0, request.time, value=request.encode())
        if not self._call_home(request.home, call):
            self._forgets.pop(ticket).then(None)

    def describe(self) -> list[Description]:
        """Describe the objects that this node serves."""
        self.delegation.reclaim_all()
        return list(self.replicas.homes.describe()) if self._is_replicated else self.home.describe()

    def describe_lent(self) -> list[Description]:
        """Describe the locks and barriers that are lent to this node."""
        self.delegation.reclaim_all()
        return [*self.lending.describe(self.objects), *self.barriers.describe()]

    # -- calls of this node's threads ----------------------------------------------------------------------

    def call(self, op: int, number: int, a: int, b: int, c: int, waiter: int, worker: int) -> None:
        """Start a call from a worker's thread.  `wake` is called when the call ends."""
        if number not in self.objects:
            self._wake(waiter, Status.CLOSED, 0)
            return
        self.delegation.reclaim(number)
        call = SlotCall(waiter, number, worker, op, a, b, self.calls.age, c == RELAXED)
        if c == WITH_VALUE and self._local_barriers:
            call.value = self._local_barriers.value_of(worker)
        ticket = self.calls.add(call)
        if not self.calls.must_wait(call):
            self._begin(ticket, call)

    def _begin(self, ticket: int, call: SlotCall) -> None:
        """Send a call to the home.  If the operation needs a memory release, perform that first."""

        def send() -> None:
            # The call may have ended in the meantime.  A thread cannot repeat an unlock that has timed out.
            if self.calls.waiting.get(ticket) is call or call.op in UNLOCKING:
                call.stage = Stage.SENT
                self._request(
                    call.op, call.number, ticket, call.worker, call.a, call.b, call.relaxed, call.value
                )

        if lib.dsm_call_releases(call.op, RELAXED * call.relaxed):
            is_deferred = partial(self.lending.defers_release, call.op, call.number)
            self.ordering.release(call.worker, send, is_deferred)
        else:
            self.ordering.in_order(call.worker, send)

    def _resubmit(self, call: SlotCall, is_released: bool) -> None:
        """Send the call of a thread that was waiting at a tree barrier, even if it stops waiting first."""
        call.resubmitted = True
        ticket = self.calls.add(call)

        def send() -> None:
            call.stage = Stage.SENT
            self._request(call.op, call.number, ticket, call.worker, call.a, call.b, value=call.value)
            if call.cancelled:
                self._request(_CANCEL, call.number, ticket, call.worker, ticket, 0)

        if is_released:
            send()
        else:
            self.ordering.release(call.worker, send)

    def post(self, op: int, number: int, a: int, b: int, c: int, waiter: int, worker: int) -> None:
        """Perform an operation for a worker's thread that does not wait for a reply."""
        op &= ~OP_NO_REPLY
        if number not in self.objects:
            return
        send = partial(self._request, op, number, NO_TICKET, worker, a, b)
        if op in RELEASING:
            self._unsent_releases.append(number)
            is_deferred = partial(self.lending.defers_release, op, number)
            self.ordering.release(worker, partial(self._send_release, number, send), is_deferred)
        else:
            self.ordering.in_order(worker, send)

    def _send_release(self, number: int, send: Callable[[], None]) -> None:
        self._unsent_releases.remove(number)
        send()

    def unsent_releases(self) -> tuple[int, ...]:
        """Return the objects that were released here but whose homes have not been told yet."""
        return tuple(sorted(set(self._unsent_releases)))

    def cancel(self, waiter: int, number: int = 0) -> bool:
        """Cancel the call that a slot is waiting for; return False if the slot has no call.

        The home replies with CANCELLED, or with the result if it has already finished the call.  If no reply
        arrives in time, the call is withdrawn: the thread continues without a reply.  `number` is the call's
        object, which is needed to find a call for a delegated object or a tree barrier.
        """
        self.delegation.reclaim(number)
        self.barriers.close(number)
        calls = self.calls
        ticket = calls.find(waiter)
        if ticket == NO_TICKET:
            return False
        call = calls.waiting[ticket]
        if call.stage is Stage.UNSENT and not call.resubmitted:
            del calls.waiting[ticket]
            self._wake(waiter, Status.CANCELLED, 0)
            return True
        if self.lending.locks.cancel(call.number, ticket):
            self._finish(ticket, Status.CANCELLED, 0)
            return True
        call.cancelled = True
        if call.stage is not Stage.UNSENT:
            self._request(_CANCEL, call.number, ticket, call.worker, ticket, 0)
        if ticket in calls.waiting:
            self._call_later(WITHDRAW_S, lambda: self._withdraw(ticket))
        return True

    def _withdraw(self, ticket: int) -> None:
        call = self.calls.withdraw(ticket)
        if call is not None:
            self._wake(call.waiter, Status.CANCELLED, 0)

    def expire_calls(self) -> None:
        """End calls that have waited too long for a reply.  The manager invokes this at regular intervals."""
        self.delegation.reclaim_timed_calls()
        for call, result in self.calls.expire(self.timeout_ticks):
            self._wake(call.waiter, Status.PAGE_TIMEOUT, result)

    # -- requests ------------------------------------------------------------------------------------------

    def _request(
        self, op: int, number: int, ticket: int, worker: int, a: int, b: int, relaxed: bool = False,
        value: bytes = b"",
    ) -> None:  # fmt: skip
        """Perform an operation at the object's home, or locally if the object is a lock lent to this node."""
        self.delegation.reclaim(number)
        if number in self.lending and self.lending.serve(op, number, ticket, worker, a, b):
            return
        info = self.objects.get(number)
        if info is None:  # it was destroyed while the call was waiting for a memory release or acquire
            if op != _CANCEL:
                self._finish(ticket, Status.CLOSED, 0)
            return
        time_here = () if relaxed else self.ordering.time
        ends_early = info.home != self.node and not self._is_replicated and lib.dsm_call_ends_early(op)
        sent = NO_TICKET if ends_early else ticket
        call = HomeCall(self.node, op, number, worker, sent, a, b, time_here, value=value)
        if not self._call_home(info.home, call):
            self._finish_lost(ticket, info.home)
        elif ends_early:
            self._finish(ticket, Status.OK, 0)

    def _call_home(self, home: int, call: HomeCall) -> bool:
        """Pass a call to a home, which may be this node; return False if the home is lost."""
        if self._is_replicated:
            return self.replicas.send(home, call)
        if home == self.node:
            self._servers.get(call.kind, self._serve)(call)
        elif self.reach(home) is not None:
            payload = append_values(encode_time(call.time), 0, call.value)
            self._send(home, call.kind, call.object, call.worker, call.ticket, call.a, call.b, *payload)
        else:
            return False
        return True

    # -- this node as a home, without replicas --------------------------------------------------------------

    def _serve(self, call: HomeCall) -> None:
        number = call.object
        self.delegation.reclaim(number)

        def execute() -> None:
            replies = self._execute(call)
            if call.kind in _BARRIER_OPS:
                self.barriers.offer(number)
            self._deliver(replies)

        if call.kind in _BARRIER_OPS:
            self.barriers.admit(call.kind, number, call.b, execute)
        elif call.kind == _CANCEL:
            self.barriers.admit_cancel(number, execute)
        else:
            execute()

    def _serve_departure(self, call: HomeCall) -> None:
        self.delegation.reclaim_all()
        self.barriers.close_all()
        self._deliver(self._execute(call))

    def _serve_forget(self, call: HomeCall) -> None:
        numbers = decode_numbers(call.value)
        for number in numbers:
            self.delegation.reclaim(number)
            self.barriers.close(number)
        replies = self._execute(call)
        for number in numbers:
            self.delegation.remove_object(number)
            self.barriers.remove_object(number)
        self._deliver(replies)

    def _execute(self, call: HomeCall) -> list[Reply]:
        return execute_call(self.home, self.ordering.times, call, time.monotonic_ns())

    # -- replies -------------------------------------------------------------------------------------------

    def _deliver(self, replies: list[Reply]) -> None:
        """Send this home's replies to other nodes, and deliver local replies directly."""
        for reply in replies:
            here = reply.node == self.node
            if reply.recall:
                if here:
                    self.lending.recall(reply.object)
                else:
                    self._send(reply.node, _RECALL, reply.object, 0, 0, 0, 0, b"")
            elif here and reply.ticket != NO_TICKET:
                object_time = self.ordering.times.of(reply.object)
                if reply.lent:
                    self.lending.receive(reply.object, reply.ticket)
                self._reply(reply, object_time)
            elif reply.ticket != NO_TICKET:
                payload = self.ordering.reply_payload(reply.node, self.ordering.times.of(reply.object))
                payload, flags = append_values(payload, 0, reply.values)
                lent, number = _LENT if reply.lent else 0, reply.object
                self._send(
                    reply.node, _REPLY, number, reply.status, reply.ticket, lent, reply.result, payload, flags
                )

    def _reply(self, reply: Reply, object_time: Time) -> None:
        """Handle the home's reply: perform a memory acquire if one is needed, then finish the call."""
        ticket, status, result = reply.ticket, reply.status, reply.result
        if reply.values and self._local_barriers:  # even if this call has ended: the next replies omit them
            self._local_barriers.round_buffers.write(reply.object, reply.values)
        call = self.calls.waiting.get(ticket)
        known = call or self.calls.withdrawn.get(ticket)
        if known is None and ticket in self._forgets:  # a reply omits a time that this node has acquired
            self._forgets.pop(ticket).finish(result, object_time or self.ordering.time)
            return
        if known is not None and known.stage is Stage.ACQUIRING:
            return  # the reply to a CANCEL sent while the result was in flight; the call is about to finish
        if object_time and call is not None and lib.dsm_call_acquires(call.op, RELAXED * call.relaxed):
            call.stage = Stage.ACQUIRING
            finish = partial(self._finish, ticket, status, result)
            self.ordering.acquire(object_time, finish, has_released=call.op in RELEASING)
        else:
            self._finish(ticket, status, result)

    def _finish(self, ticket: int, status: int, result: int) -> None:
        """End a call: wake its thread, or undo the call if its thread has stopped waiting."""
        call = self.calls.waiting.pop(ticket, None)
        if call is not None:
            self.delegation.reclaim(call.number)  # this call may have kept the cell closed
            self._wake(call.waiter, status, result)
            return
        withdrawn = self.calls.withdrawn.pop(ticket, None)
        if withdrawn is None:
            return
        if status in (Status.OK, Status.OWNER_DIED):
            steps = undo_steps(withdrawn.op, withdrawn.a, withdrawn.b, status == Status.OWNER_DIED)
            for op, a, b in steps:
                self._request(op, withdrawn.number, NO_TICKET, withdrawn.worker, a, b)
        for later, follower in self.calls.followers(withdrawn):
            self._begin(later, follower)

    def _finish_lost(self, ticket: int, home: int) -> None:
        """End a call whose object was lost along with its home."""
        self.calls.withdrawn.pop(ticket, None)
        call = self.calls.waiting.pop(ticket, None)
        if call is not None:
            status = Status.BROKEN if call.op in _BARRIER_OPS else Status.PAGE_LOST
            self._wake(call.waiter, status, cause_word(Cause.HOME_DIED, home))

    # -- departed workers and nodes ---------------------------------------------------------------------

    def remove_worker(self, worker: int, rank: int, died: bool) -> None:
        """Tell all homes that a local worker has exited; `rank` is -1 for a worker without a rank."""
        self.delegation.reclaim_all()
        self.barriers.close_all()
        self.calls.remove_worker(worker)
        self.lending.locks.remove_waiters(worker)
        # The next owners of its locks must see its writes, which are still in this node's frames.
        self.ordering.release(worker, lambda: self._announce_removal(worker, rank & NO_RANK, died))

    def _announce_removal(self, worker: int, rank: int, died: bool) -> None:
        self.delegation.reclaim_all()
        self.lending.remove_worker(worker, cause_word(Cause.DIED if died else Cause.LEFT, self.node, rank))
        homes = list(self._homes) if self._is_replicated else [self.node, *self._homes - {self.node}]
        for home in homes:
            call = HomeCall(self.node, _REMOVE_WORKER, 0, worker, 0, rank, int(died), self.ordering.time)
            self._call_home(home, call)
        self.lending.return_free()

    def remove_node(self, node: int) -> None:
        """Remove a dead node's threads, and end all calls on objects that were lost with it."""
        self.delegation.reclaim_all()
        self.barriers.close_all()
        self.ordering.remove_node(node)
        lost = {node}
        if self._is_replicated:
            homes = self._homes | {request.home for request in self._forgets.values()}
            lost = {home for home in homes if not self.replicas.survives(home)}
        for number, info in self.objects.items():
            if info.home in lost:
                self.lending.locks.pop(number, None)
        if self._is_replicated:
            self.replicas.remove_node(node)
        else:
            self._deliver(self.home.remove_node(node, time.monotonic_ns()))
        for ticket, call in [*self.calls.waiting.items(), *self.calls.withdrawn.items()]:
            if call.number in self.objects and (home := self.objects[call.number].home) in lost:
                self._finish_lost(ticket, home)
        self._homes -= lost
        for ticket in [ticket for ticket, request in self._forgets.items() if request.home in lost]:
            self._forgets.pop(ticket).then(None)

    def set_missing_ranks(self, missing: Mapping[int, int]) -> None:
        """Record which ranks of the job have no process, and the node on which each one ran."""
        self.barriers.close_all()
        self.replicas.set_missing_ranks(missing)
        if not self._is_replicated:
            self._deliver(self.home.set_missing_ranks(missing))

    # -- messages between nodes ----------------------------------------------------------------------------

    def message(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a synchronization message; raise `WireError` if it is invalid."""
        self.python_events += 1
        handler = self._handlers.get(fields.kind)
        if handler is None:
            raise WireError(f"unknown kind of synchronization message: {fields.kind}")
        handler(link.node, fields, payload)

    def _receive_call(self, node: int, fields: Fields, payload: memoryview) -> None:
        worker = fields.count
        if worker >= MAX_WORKERS_PER_NODE:
            raise WireError(f"invalid worker {worker}: the highest number is {MAX_WORKERS_PER_NODE - 1}")
        call = HomeCall(node, fields.kind, fields.region, worker, fields.request, fields.page, fields.value)
        payload, call.value = split_values(payload, fields.flags)
        if self._is_replicated:
            self.replicas.receive_call(call, fields.flags, payload)
        else:
            call.time = self.ordering.read_call(call, payload)
            self._servers.get(call.kind, self._serve)(call)

    def _receive_reply(self, node: int, fields: Fields, payload: memoryview) -> None:
        flags, number, status = fields.flags, fields.region, fields.count
        ticket, lent, result = fields.request, fields.page, fields.value
        if flags & NUMBERED:
            self.replicas.receive_reply(node, fields, payload)
            return
        self.delegation.reclaim(number)
        call = self.calls.waiting.get(ticket)
        asked = self.objects.get(call.number) if call else self._forgets.get(ticket)
        if asked is not None and asked.home != node:
            raise WireError(f"node {node} replied to a call that was sent to another node")
        payload, values = split_values(payload, flags)
        object_time = decode_time(payload)
        if lent == _LENT:
            if not self._is_home(node, number) or number in self.lending:
                raise WireError(
                    f"node {node} cannot lend lock {number}: it is not the lock's home, or has already lent "
                    "it"
                )
            self.lending.receive(number, ticket)
        self._reply(Reply(self.node, ticket, status, result, number, values=values), object_time)
        if self._is_replicated:  # the home may have lent a lock just before replication started
            self.lending.return_all()

    def _receive_recall(self, node: int, fields: Fields, payload: memoryview) -> None:
        number = fields.region
        if number in self.objects and not self._is_home(node, number):  # it may be returned and closed
            raise WireError(f"node {node} cannot recall lock {number}: it is not the lock's home")
        self.delegation.reclaim(number)
        self.lending.recall(number)

    def _is_home(self, node: int, number: int) -> bool:
        info = self.objects.get(number)
        return info is not None and info.home == node

    def _send(
        self,
        node: int,
        kind: int,
        number: int,
        count: int,
        ticket: int,
        a: int,
        b: int,
        payload: bytes,
        flags: int = 0,
    ) -> None:
        link = self.reach(node)
        if link is not None:
            about = node if kind == _REPLY else self.node
            header = pack(_SYNC, kind, flags, about, self.epoch, len(payload), number, count, ticket, a, b)
            link.send(header, payload or None)
            if kind == _PROCEED and self.ordering.is_needed:
                link.flush()  # so that the child acquires while this node does
