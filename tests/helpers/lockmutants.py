"""Deliberate bugs in delegated objects, which ``tests/protocol/sync/test_delegation.py`` must find."""

from typing import NamedTuple

from dsm.manager.sync.delegation import Delegation
from dsm.manager.sync.router import Sync
from dsm.protocol.sync.cached_lock import CachedLock


class Edit(NamedTuple):
    """Replaces `right` with `wrong` in a method, or in the C files if there is no method."""

    rules: tuple[int, ...]
    right: str
    wrong: str
    kind: type | None = None
    method: str = ""
    #: The kind of object whose schedules find the bug.
    uses: str = "lock"


_ONE, _ALL = "self.delegation.reclaim(number)", "self.delegation.reclaim_all()"
locks = {
    "recall-with-open-cell": Edit((46,), _ONE, "", Sync, "_receive_recall"),
    "stale-home": Edit((46,), _ONE, "", Sync, "_serve"),
    "cancel-misses-call": Edit((46,), _ONE, "", Sync, "cancel"),
    "dead-worker-waits": Edit((46,), _ALL, "", Sync, "remove_worker"),
    "dead-node-waits": Edit((46,), _ALL, "", Sync, "remove_node"),
    "place-shared": Edit((46,), "former != number", "False", Delegation, "_take_place"),
    "cell-release-forgotten": Edit(
        (47,), "needs_release = True", "needs_release = False", CachedLock, "resume"
    ),
    "cell-hides-death": Edit((47,), "self.record.has_died or", "", CachedLock, "is_plain"),
    "cell-open-during-return": Edit((47,), "or self.is_returning", "", CachedLock, "is_plain"),
    "time-dropped": Edit((48,), "not self._ordering.is_unused", "False", Delegation, "delegate"),
    "cell-of-another-lock": Edit((), "tag = number / DSM_CELLS", "tag = 0"),
    "endless-turn": Edit((), "queue->handovers++;", ""),
    "loan-taken-for-grant": Edit((), " || header->page", ""),
    "streak-not-counted": Edit((), "? lock->streak + 1", "? lock->streak"),
    "timeout-misses-call": Edit(
        (46,), "self.delegation.reclaim_timed_calls()", "", Sync, "expire_calls", "atomic"
    ),
    "timeout-restarts": Edit((46,), " and not is_aging", "", Delegation, "_may_hand_over", "atomic"),
    "atomic-without-time": Edit(
        (48,), "not self._ordering.is_unused", "False", Delegation, "delegate", "atomic"
    ),
    "result-dropped": Edit((), "0, header->value)", "0, 0)", uses="atomic"),
    "exchange-without-compare": Edit((), " && old == caller->a", "", uses="atomic"),
    "dead-worker-gets-units": Edit((46,), _ALL, "", Sync, "_serve_departure", "semaphore"),
    "one-grant-for-a-release": Edit(
        (), "while (semaphore->waiting", "if (semaphore->waiting", uses="semaphore"
    ),
    "foreign-units-released": Edit((), "held < caller->b", "!held", uses="semaphore"),
    "units-overflow": Edit((), "max_units - semaphore->value", "max_units", uses="semaphore"),
}
