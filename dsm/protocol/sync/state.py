"""The base class for the states of all synchronization objects.

An object's state consists of a table of operations with their handlers, and the queues of the threads that
are waiting for it.  This module handles cancelled calls, departed workers and closing, which work the same
way for every kind of object.  Subclasses add their own steps, such as passing a lock on.

A state has no clock and sends nothing.  Every method returns the replies that are due, in the order in which
they must be sent to each node.  If a call has to wait, its reply is returned by whichever method later ends
the wait.  Callers are on other nodes, so invalid requests are answered with an error status and never raise
an exception.
"""

from collections.abc import Callable, Mapping
from functools import cache
from itertools import chain
from types import GenericAlias
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.protocol.sync.queue import Departure, Party, Waiter, WaitQueue, parties


class Reply(msgspec.Struct, frozen=True, gc=False):
    """The reply to call `ticket` from `node`, with a `dsm.errors.Status` and a 64-bit result."""

    node: int
    ticket: int
    status: int = 0
    result: int = 0
    #: Number of the object whose vector time travels with the reply.  For a condition, this is its lock.
    object: int = 0
    #: True if the lock was not only granted, but also lent to the node (`dsm.protocol.sync.cached_lock`).
    lent: bool = False
    #: True if this is not a reply (the ticket is 0), but the home recalling a lock that it lent to the node.
    recall: bool = False
    #: The values of a barrier's round, for the node's round buffer.
    values: bytes = b""


class Description(msgspec.Struct, frozen=True):
    """A synchronization object as `dsm status` shows it."""

    object: int
    kind: str
    name: str
    #: Holder of a lock, or the only holder (a writer) of a readers-writer lock.
    holder: Party | None = None
    #: Waiting threads, in the order in which they will be served or in which they arrived.
    waiting: tuple[Party, ...] = ()
    #: Value of an atomic (signed), number of parties of a barrier, free units of a semaphore, 1 for an event
    #: that is set, or number of a condition's lock.
    value: int = 0
    #: True for a barrier that is broken, or a lock whose next holder will get OWNER_DIED.
    damaged: bool = False
    #: Ranks of the job that have no process and so prevent a barrier from completing.
    missing: tuple[int, ...] = ()
    #: Readers of a readers-writer lock, or workers that hold units of a bounded semaphore (with token 0).
    holders: tuple[Party, ...] = ()
    #: Number of threads that are waiting to read under a readers-writer lock.  They come first in `waiting`.
    readers: int = 0
    #: The node that a lock is lent to, which knows the holder; -1 if the lock is not lent.
    lent: int = -1

    def shifted(self, ns: int) -> Description:
        """Return the description by a clock that is `ns` ahead."""

        def shift(party: Party) -> Party:
            return replace(party, since_ns=party.since_ns + ns)

        waiting, holders = tuple(map(shift, self.waiting)), tuple(map(shift, self.holders))
        return replace(self, holder=self.holder and shift(self.holder), waiting=waiting, holders=holders)


#: Handles one operation: ``handler(caller, a, b)`` with the operands of the call.
type Handler = Callable[[Waiter, int, int], list[Reply]]


class SyncState:
    """State of one synchronization object at its home.  Each kind of object has a subclass.

    Parameters
    ----------
    info
        The object, as its creator described it.
    operations
        Handler of each `dsm.protocol.wire.calls.Op` of this kind.
    queues
        Queues of waiting threads, in the order in which the status lists them.
    """

    #: The attributes that can change, with their types, and the type of the waiters.  See `save`.
    SAVED: ClassVar[Mapping[str, Any]] = {}
    WAITER: ClassVar[Any] = Waiter

    def __init__(self, info: SyncObject, operations: Mapping[int, Handler], *queues: WaitQueue[Any]) -> None:
        self.info = info
        self.operations = {int(op): handler for op, handler in operations.items()}
        self._queues = queues
        #: `Reply.object` in the replies of this object.
        self._number = info.object

    @property
    def is_idle(self) -> bool:
        """Whether a new object could take the place of this transient one."""
        return not any(self._queues)

    def reply(self, waiter: Waiter, status: int = 0, result: int = 0) -> Reply:
        """Return the reply that ends a call."""
        return Reply(waiter.node, waiter.ticket, status, result, self._number)

    def cancel(self, node: int, ticket: int, now: int) -> list[Reply]:
        """End a waiting call with CANCELLED; return no replies if it is not waiting here."""
        for queue in self._queues:
            waiter = queue.remove(node, ticket)
            if waiter is not None:
                return [self.reply(waiter, Status.CANCELLED), *self._after_cancel(waiter, now)]
        return []

    def _after_cancel(self, waiter: Waiter, now: int) -> list[Reply]:
        """Return the replies that other calls get when a waiting call is cancelled."""
        return []

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove the waiting calls of departed workers.  Subclasses also release what these workers held."""
        for queue in self._queues:
            queue.remove_departed(departure)
        return []

    def save(self) -> bytes:
        """Return everything that has changed since the object was created."""
        queues = [queue.save() for queue in self._queues]
        return msgspec.msgpack.encode([queues, *[getattr(self, name) for name in self.SAVED]])

    def restore(self, saved: bytes) -> None:
        """Make a new object equal to a saved one."""
        queues, *values = self._decoder().decode(saved)
        for queue, contents in zip(self._queues, queues, strict=True):
            queue.restore(*contents)
        for name, value in zip(self.SAVED, values, strict=True):
            setattr(self, name, value)

    @classmethod
    @cache
    def _decoder(cls) -> msgspec.msgpack.Decoder[Any]:
        queue = GenericAlias(tuple, (int, GenericAlias(list, cls.WAITER)))
        return msgspec.msgpack.Decoder(GenericAlias(tuple, (GenericAlias(list, queue), *cls.SAVED.values())))

    def close(self) -> list[Reply]:
        """End every waiting call with CLOSED."""
        self.operations = {}  # its bound methods would keep this object alive until a full collection
        return [self.reply(waiter, Status.CLOSED) for queue in self._queues for waiter in queue.clear()]

    def describe(self) -> Description:
        """Describe the object for `dsm status`."""
        return self._describe()

    def _describe(self, **details: Any) -> Description:
        info, waiting = self.info, parties(chain(*self._queues))
        return Description(info.object, info.kind, info.name, waiting=waiting, **details)
