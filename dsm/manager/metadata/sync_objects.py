"""The names, numbers and homes of a cluster's synchronization objects."""

import zlib
from collections.abc import Callable

from dsm.base.types import (
    FENCE,
    GROUP_PREFIX,
    JOB_BARRIER,
    SyncObject,
)
from dsm.errors import (
    BrokenBarrierError,
    InternalError,
    LimitError,
    PageLostError,
    UsageError,
)
from dsm.manager.metadata.database import Database, fitting
from dsm.manager.metadata.options import (
    check_same_sync,
    check_sync,
)

#: Synchronization objects have 32-bit numbers, which a lock for each request could use up within days.  So
#: after `_SHARED_NUMBERS` objects, the transient ones cycle through a range of their own.
_SHARED_NUMBERS, _CYCLIC_NUMBERS = 1 << 20, range(3 << 30, 1 << 32)


class SyncTable:
    """The objects in a database.  ``served(members)`` returns the companies that are not lost."""

    def __init__(self, database: Database, served: Callable[[tuple[int, ...]], set[int]]) -> None:
        self._database = database
        self._served = served

    def open_sync(
        self, kind: str, name: str, value: int, members: tuple[int, ...], bounded: bool = False
    ) -> SyncObject:
        """Create a synchronization object, or find the existing one with this kind and name.

        Parameters
        ----------
        kind
            Kind of the object; see `SyncObject`.  Objects of different kinds may have the same name.
        name
            Name of the object.
        value
            Parties of a barrier, units of a semaphore, number of a condition's lock, or initial value of an
            atomic.  The initial value is ignored if the atomic already exists.
        members
            Live nodes, one of which becomes the home of a new object.  A condition always has the same home
            as its lock.
        bounded
            Whether a semaphore is bounded.

        Raises
        ------
        UsageError
            An argument is invalid, or the object exists with another value.
        PageLostError, BrokenBarrierError
            The home of the existing object has died, so the object's state is lost.
        """
        bounded = bounded and kind == "semaphore"
        if kind in ("lock", "rwlock", "event"):
            value = 0
        check_sync(kind, name, value, bounded)
        with self._database.transaction() as database:
            found = self._objects("kind = ? AND name = ?", kind, name)
            if not found:
                if not members:
                    raise InternalError("a synchronization object needs a live node as its home")
                home = self._home_of(kind, name, value, members)
                fields = kind, name, home, value, bounded
                number = self._new_sync_number(SyncObject(0, *fields))
                database.execute("INSERT INTO sync VALUES (?, ?, ?, ?, ?, ?)", (number, *fields))
                return SyncObject(number, *fields)
        existing = found[0]
        if existing.home not in self._served(members):
            raise _lost(kind, name, existing.home)
        if kind == "condition" and existing.value != value:
            raise UsageError(
                f"cannot open condition {name!r}: it exists with lock {self._lock(existing.value)}, "
                f"not {self._lock(value)}. Pass the same lock, or choose another name."
            )
        check_same_sync(existing, value, bounded)
        return existing

    def _new_sync_number(self, new: SyncObject) -> int:
        counts: dict[int, int] = dict(self._database.execute("SELECT * FROM sync_counts"))
        is_cyclic = new.is_transient and counts.get(False, 0) >= _SHARED_NUMBERS
        number = count = counts.get(is_cyclic, 0) + 1
        if is_cyclic:
            while self.find_sync(number := _CYCLIC_NUMBERS[count % len(_CYCLIC_NUMBERS)]):
                count += 1
        elif number in _CYCLIC_NUMBERS:
            raise LimitError(
                f"cannot create {new.kind} {new.name!r}: this cluster has used all {number - 1} numbers for "
                "atomics, events and semaphores. Start a new cluster"
            )
        self._database.execute("REPLACE INTO sync_counts VALUES (?, ?)", (is_cyclic, count))
        return number

    def find_sync(self, number: int) -> SyncObject | None:
        """Return the synchronization object with this number, if it exists."""
        return next(iter(self._objects("number = ?", fitting(number))), None)

    def delete_sync(self, number: int) -> None:
        """Delete a synchronization object, which frees its name."""
        self._database.execute("DELETE FROM sync WHERE number = ?", (number,))

    def _home_of(self, kind: str, name: str, value: int, members: tuple[int, ...]) -> int:
        """Choose one of the members as the home of a new object."""
        if kind == "condition":
            locks = self._objects("number = ? AND kind = 'lock'", value)
            if not locks:
                raise UsageError(f'condition "{name}" cannot have object {value} as its lock; pass a lock')
            if locks[0].home not in self._served(members):
                raise _lost("lock", locks[0].name, locks[0].home)
            return locks[0].home
        if name.startswith(JOB_BARRIER) or name == FENCE:  # all workers need these, so use the oldest home
            return min(self._served(members))
        if name.startswith(GROUP_PREFIX):  # a group must not depend on the nodes of other ranks
            for home in self._served(members):
                if name.startswith(f"{GROUP_PREFIX}{home}."):
                    return home
        return members[zlib.crc32(f"{kind}:{name}".encode()) % len(members)]

    def _lock(self, number: int) -> str:
        row = self._database.execute("SELECT name FROM sync WHERE number = ?", (number,)).fetchone()
        return f'"{row[0]}"' if row else str(number)

    def list_sync(self) -> list[SyncObject]:
        """Return the synchronization objects in the order of their creation."""
        return self._objects("1")

    def _objects(self, condition: str, *values: str | int) -> list[SyncObject]:
        rows = self._database.select("number, kind, name, home, value, bounded FROM sync", condition, values)
        return [
            SyncObject(number, kind, name, home, value, bool(bounded))
            for number, kind, name, home, value, bounded in rows
        ]


def _lost(kind: str, name: str, home: int) -> BrokenBarrierError | PageLostError:
    lost = BrokenBarrierError if kind == "barrier" else PageLostError
    return lost(f'{kind} "{name}" was lost with node {home}, which was its home. Use another name.')
