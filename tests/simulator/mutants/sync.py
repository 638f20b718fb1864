"""Mutants of the synchronization objects, for each kind of program that detects them."""

from __future__ import annotations

from dsm.protocol.sync.barrier import BarrierState
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.lock import ConditionState, LockState
from dsm.protocol.sync.records import RecordState
from dsm.protocol.sync.rwlock import RWLockState
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Op
from simulator.deaths import RANK_PARTS, MortalNode, WorkerDied
from simulator.mutants import Mutants
from simulator.sync import SyncNode

#: Found by `simulator.sync.run_sync`, `run_objects` and `simulator.deaths.run_deaths`.
basic, objects, deaths = Mutants(), Mutants(), Mutants()


# -- locks, barriers and atomic cells ----------------------------------------------------------------------


@basic(breaks=SyncHome.request)
def two_holders(request, home, op, number, node, ticket, *arguments):
    """The home sometimes grants a lock that is held."""
    if op == Op.LOCK_ACQUIRE and ticket % 5 == 0:
        return [Reply(node, ticket)]
    return request(home, op, number, node, ticket, *arguments)


@basic(breaks=BarrierState.__init__)
def early_barrier(init, barrier, *arguments):
    """A barrier opens one party too early."""
    init(barrier, *arguments)
    barrier._parties -= 1


@basic(breaks=SyncHome.request)
def same_value_twice(request, home, op, number, node, ticket, *arguments):
    """Two additions to an atomic cell return the same old value."""
    replies = request(home, op, number, node, ticket, *arguments)
    if op == Op.ATOMIC_ADD and replies[0].result == 3:
        return [Reply(node, ticket, 0, 2)]
    return replies


@basic(breaks=SyncNode.complete)
def lost_reply(complete, node, reply):
    """A reply is lost."""
    if node.world.random.random() > 0.03:
        complete(node, reply)


# -- reader-writer locks, semaphores, events and conditions ------------------------------------------------


@objects(breaks=RWLockState._read)
def readers_beside_a_writer(read, lock, caller, a, b):
    """Threads may read while another one writes."""
    if lock._exclusive.holders and not lock._exclusive.is_owner(caller):
        lock._readers[caller.node, caller.owner] = caller.since
        return [lock.reply(caller)]
    return read(lock, caller, a, b)


@objects(breaks=RWLockState._serve)
def readers_forgotten(serve, lock, now):
    """A writer gets the lock while threads read."""
    lock._readers.clear()
    return serve(lock, now)


@objects(breaks=RecordState._apply)
def one_unit_too_many(apply, semaphore, op, *call):
    """A release adds one unit too many."""
    semaphore.record.value += op == Op.SEMAPHORE_RELEASE
    return apply(semaphore, op, *call)


@objects(breaks=RecordState._apply)
def set_without_waking(apply, event, op, *call):
    """Setting an event wakes no waiting thread."""
    replies = apply(event, op, *call)
    return replies[-1:] if op == Op.EVENT_SET else replies


@objects(breaks=RecordState._apply)
def set_from_the_start(apply, event, op, *call):
    """A thread does not wait for an event."""
    event.record.value |= op == Op.EVENT_WAIT
    return apply(event, op, *call)


@objects(breaks=ConditionState.notify)
def notified_twice(notify, condition, count, now):
    """A notification wakes a thread twice."""
    first = [condition.waiting.first] if condition.waiting else []
    return first + notify(condition, count, now)


# -- workers that die --------------------------------------------------------------------------------------


@deaths(breaks=LockState.depart)
def silent_death(depart, lock, departure):
    """The next holder of a lock does not learn that the last one died."""
    replies = depart(lock, departure)
    lock.record.has_died = False
    return [type(each)(each.node, each.ticket) for each in replies]


@deaths(breaks=LockState.depart)
def lock_kept_by_the_dead(depart, lock, departure):
    """A dead worker keeps its locks."""
    return []


@deaths(breaks=RecordState._apply)
def released_as_if_consistent(apply, lock, op, caller, a, b):
    """The lock forgets that its data was left inconsistent."""
    return apply(lock, op, caller, a, 0 if op == Op.LOCK_RELEASE else b)


@deaths(breaks=LockState.acquire)
def told_without_a_death(acquire, lock, caller, a, b):
    """A thread learns of a dead holder although no worker has died."""
    if not lock.holders:
        lock.record.has_died = True
    return acquire(lock, caller, a, b)


@deaths(breaks=BarrierState.depart)
def only_waiting_members_count(depart, barrier, departure):
    """A barrier does not break if the dead worker was not waiting at it."""
    barrier._members = {(each.node, each.owner[0]) for each in barrier._waiting}
    return depart(barrier, departure)


@deaths(breaks=BarrierState.depart)
def barrier_never_breaks(depart, barrier, departure):
    """A barrier ignores dead workers."""
    return []


@deaths(breaks=BarrierState.set_missing_ranks, node=RANK_PARTS.node)
def missing_ranks_ignored(set_missing_ranks, barrier, missing):
    """A barrier of all ranks ignores missing ones."""
    return []


@deaths(breaks=BarrierState.set_missing_ranks, node=RANK_PARTS.node)
def only_waiting_threads_are_told(set_missing_ranks, barrier, missing):
    """A barrier of all ranks breaks only for the threads that wait when a rank dies."""
    barrier._missing = missing
    waiting, replies = list(barrier._waiting), barrier._end_if_rank_missing()
    barrier._missing = {}
    for waiter in waiting:
        barrier._waiting.add(waiter)
    return replies


@deaths(breaks=MortalNode.send_to_all)
def only_its_own_home_is_told(send_to_all, node, message):
    """A node reports a dead worker only to its own objects."""
    if isinstance(message, WorkerDied):
        node.handle_death(message)
