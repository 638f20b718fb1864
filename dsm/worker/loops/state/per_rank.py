"""A variable that a function has set on each rank.  Rank 0 only watches for a change by the serial part."""

from typing import Any

from dsm.worker.loops.pickles import opaque, snapshots


class PerRankValue:
    """The state of rank 0's value in a variable that each rank has set."""

    def __init__(self, value: Any) -> None:
        self._value, self._snapshot = value, _snapshot_of(value)

    @property
    def definitions(self) -> list[Any]:
        """The functions and classes in the value, whose variables the ranks need."""
        return self._snapshot.kept if self._snapshot else []

    def is_current(self, value: Any) -> bool:
        """Return whether the variable has kept its value and that value's state, apart from caches."""
        return value is self._value and not (self._snapshot and self._snapshot.has_changed())

    def renew(self, value: Any) -> None:
        """Accept the changes of a call."""
        if not (value is self._value and self._snapshot and self._snapshot.is_current()):
            self._value, self._snapshot = value, _snapshot_of(value)


def _snapshot_of(value: Any) -> snapshots.Snapshot | None:
    try:
        leaves = [] if snapshots.is_picklable(value) else opaque.leaves_of(value)
        return snapshots.Snapshot(value, {id(each): each for each in leaves})
    except Exception:  # only a new value can be noticed
        return None
