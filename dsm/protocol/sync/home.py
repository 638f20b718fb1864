"""The home of synchronization objects.  It executes every operation on the objects of one node.

The manager passes in calls from its own workers and from other nodes, in the order in which each node sent
them, and sends the replies.  Times are recorded for `dsm status` only.

A call is identified by its node and `ticket`, which the node chooses and does not reuse while the call is
waiting.  A thread is identified by its node and `owner`: the number of its worker and the thread's token
within that worker.
"""

from collections.abc import Callable, Mapping

from dsm.base.types import GROUP_PREFIX, SyncObject
from dsm.errors import InternalError, Status
from dsm.protocol.sync.barrier import BarrierState, ValueWaiter
from dsm.protocol.sync.group_barrier import GroupBarrierState
from dsm.protocol.sync.lock import ConditionState, LockState
from dsm.protocol.sync.queue import Departure, Owner, Waiter
from dsm.protocol.sync.records import AtomicState, RecordState, SemaphoreState
from dsm.protocol.sync.rwlock import RWLockState
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import NO_RANK, Cause, Op, cause_word

#: The objects in the order of their creation, the missing ranks and the lost ranks.
SavedHome = tuple[list[tuple[SyncObject, bytes]], dict[int, int], tuple[int, ...]]


class SyncHome:
    """Every synchronization object whose home is this node.

    Methods return the replies that are due, in the order in which they must be sent to each node.  A caller's
    mistake is answered with a status; an exception means that the manager has a bug.

    Parameters
    ----------
    may_lend
        Returns whether locks may be lent to a node.  By default, no locks are lent.
    has_fast_path
        Returns whether the fast path serves the locks that no node has cached.
    """

    def __init__(
        self,
        may_lend: Callable[[int], bool] = lambda node: False,
        has_fast_path: Callable[[], bool] = lambda: False,
    ) -> None:
        self._states: dict[int, SyncState] = {}
        #: Ranks of the job that have no process, and the node on which each one ran.
        self._missing: Mapping[int, int] = {}
        #: Ranks that died with their nodes; None without replicas.
        self._lost: tuple[int, ...] | None = None
        self.barriers: dict[int, BarrierState] = {}
        self._kinds: dict[str, Callable[[SyncObject], SyncState]] = {
            "lock": lambda info: LockState(
                info, lambda node: self._lost is None and may_lend(node), has_fast_path
            ),
            "condition": self._new_condition,
            "rwlock": RWLockState,
            "semaphore": SemaphoreState,
            "event": RecordState,
            "barrier": self._new_barrier,
            "atomic": AtomicState,
        }

    def create(self, info: SyncObject) -> None:
        """Become the home of an object; does nothing if this node is already its home.

        Raises
        ------
        InternalError
            The kind is unknown, the number belongs to another object, or the home of a condition's lock is
            another node.
        """
        number = info.object
        state = self._states.get(number)
        if state is not None:
            if state.info != info:
                raise InternalError(f"cannot create {info}: number {number} belongs to {state.info}")
            return
        if info.kind not in self._kinds:
            raise InternalError(f"cannot create {info.name!r}: unknown kind of object {info.kind!r}")
        self._states[number] = self._kinds[info.kind](info)

    def _new_barrier(self, info: SyncObject) -> SyncState:
        is_of_group = info.name.startswith(GROUP_PREFIX)
        barrier = GroupBarrierState(info) if is_of_group else BarrierState(info, self._missing)
        self.barriers[info.object] = barrier
        if self._lost is not None:
            barrier.set_lost_ranks(self._lost)
        return barrier

    def _new_condition(self, info: SyncObject) -> SyncState:
        lock = self.lock(info.value)
        if lock is None:
            raise InternalError(
                f"cannot create condition {info.name!r}: this node is not the home of its lock {info.value}"
            )
        return ConditionState(info, lock)

    def state(self, number: int) -> SyncState | None:
        """Return an object; None if this node is not its home."""
        return self._states.get(number)

    def lock(self, number: int) -> LockState | None:
        """Return a lock; None if this node is not its home."""
        state = self._states.get(number)
        return state if isinstance(state, LockState) else None

    def drop(self, number: int) -> list[Reply]:
        """Forget an object.  Calls that are waiting for it, and any later calls, end with CLOSED."""
        state = self._states.pop(number, None)
        self.barriers.pop(number, None)
        return [] if state is None else state.close()

    def request(
        self, op: int, object: int, node: int, ticket: int, owner: Owner, a: int = 0, b: int = 0,
        now: int = 0, value: bytes = b"",
    ) -> list[Reply]:  # fmt: skip
        """Execute one operation on behalf of a thread.

        Parameters
        ----------
        op
            An `Op` of the object's kind; CANCEL, with the ticket of the call to end as `a`; or
            `SyncKind.RETURN` for a lock that is lent to the node.
        object
            Number of the object.
        node, ticket
            Identify the call in its reply.
        owner
            The calling thread: number of its worker, and token of the thread.
        a, b
            Operands of the operation, as unsigned 64-bit integers.
        now
            Time in nanoseconds.
        value
            The value that a BARRIER_WAIT brings.

        Returns
        -------
        list of Reply
            May include replies to other calls that were waiting.  If there is no reply to this call, it has
            to wait.  The status is CLOSED for an unknown object.  CANCEL is always answered:
            with OK, after the reply to the cancelled call, or with TOO_LATE if that call is not waiting here.
        """
        state = self._states.get(object)
        if state is None:
            return [Reply(node, ticket, Status.CLOSED, object=object)]
        handler = state.operations.get(op)
        if handler is not None:
            if value and op == Op.BARRIER_WAIT:
                return handler(ValueWaiter(node, ticket, owner, now, value), a, b)
            return handler(Waiter(node, ticket, owner, now), a, b)
        if op != Op.CANCEL:
            return [Reply(node, ticket, Status.USAGE, object=object)]
        replies = state.cancel(node, a, now)
        replies.append(Reply(node, ticket, Status.OK if replies else Status.TOO_LATE, object=object))
        return replies

    def remove_worker(
        self, node: int, worker: int, now: int = 0, *, died: bool = True, rank: int = NO_RANK
    ) -> list[Reply]:
        """Remove a worker: end its calls, pass on its locks, and break the barriers that need it.

        Parameters
        ----------
        node, worker
            The worker.
        now
            Time in nanoseconds.
        died
            False if the worker left normally.  It then breaks only the barriers at which it is waiting.
        rank
            The worker's rank in the job, for error messages.
        """
        cause = cause_word(Cause.DIED if died else Cause.LEFT, node, rank)
        return self._depart(Departure(node, worker, died, cause, now))

    def remove_node(self, node: int, now: int = 0) -> list[Reply]:
        """Remove all workers of a node that died; replies to that node need not be sent."""
        return self._depart(Departure(node, None, True, cause_word(Cause.NODE_DIED, node), now))

    def _depart(self, departure: Departure) -> list[Reply]:
        return [reply for state in self._states.values() for reply in state.depart(departure)]

    def set_missing_ranks(self, missing: Mapping[int, int]) -> list[Reply]:
        """Record all ranks of the job that have no process, and the node on which each one ran.

        Job-wide barriers are broken while a rank is missing.
        """
        self._missing = dict(missing)
        return [reply for each in self.barriers.values() for reply in each.set_missing_ranks(self._missing)]

    def describe(self) -> list[Description]:
        """Describe every object, in the order of their numbers."""
        return [state.describe() for _, state in sorted(self._states.items())]

    # -- replicas ----------------------------------------------------------------------------------------

    @property
    def has_objects(self) -> bool:
        """Whether any object has its home here."""
        return bool(self._states)

    def start_replication(self) -> None:
        """Stop lending locks, and let barriers count the living ranks."""
        self.set_lost_ranks(())

    def set_lost_ranks(self, lost: tuple[int, ...]) -> list[Reply]:
        """Record all ranks that died with their nodes, after `remove_node`."""
        self._lost = lost
        return [reply for each in self.barriers.values() for reply in each.set_lost_ranks(lost)]

    def doubts(self) -> set[tuple[int, int]]:
        """Return the departed workers (node, worker) for which barriers await `outlived` or `remove_node`."""
        return {worker for each in self.barriers.values() for worker in each.doubts}

    def outlived(self, node: int, worker: int) -> list[Reply]:
        """Break the barriers that need a worker that has departed from a living node."""
        return [reply for each in self.barriers.values() for reply in each.outlived(node, worker)]

    def save(self) -> SavedHome:
        """Return the state of all objects."""
        states = [(state.info, state.save()) for state in self._states.values()]
        return states, dict(self._missing), self._lost or ()

    def restore(self, saved: SavedHome) -> None:
        """Add saved objects, in the order of their creation."""
        states, self._missing, self._lost = saved
        for info, state in states:
            self.create(info)
            self._states[info.object].restore(state)
