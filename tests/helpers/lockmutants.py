"""Deliberate bugs in delegated locks, which ``tests/sync/test_delegation.py`` must find."""

from typing import NamedTuple

from dsm.manager.delegation import Delegation
from dsm.manager.sync import Sync
from dsm.sync.lent import LentLocks


class Edit(NamedTuple):
    """Replaces `right` with `wrong` in a method, or in the C files if there is no method."""

    rules: tuple[int, ...]
    right: str
    wrong: str
    kind: type | None = None
    method: str = ""


_ONE, _ALL = "self.delegation.reclaim(number)", "self.delegation.reclaim_all()"
locks = {
    "recall-with-open-cell": Edit((55,), _ONE, "", Sync, "_receive_recall"),
    "stale-home": Edit((55,), _ONE, "", Sync, "_serve"),
    "cancel-misses-call": Edit((55,), _ONE, "", Sync, "cancel"),
    "dead-worker-waits": Edit((55,), _ALL, "", Sync, "remove_worker"),
    "dead-node-waits": Edit((55,), _ALL, "", Sync, "remove_node"),
    "place-shared": Edit((55,), "former != number", "False", Delegation, "_take_place"),
    "cell-release-forgotten": Edit((56,), "since, True", "since, False", LentLocks, "resume"),
    "cell-hides-death": Edit((56,), "lock.died or", "", LentLocks, "is_plain"),
    "cell-open-during-return": Edit((56,), "or lock.is_returning", "", LentLocks, "is_plain"),
    "time-dropped": Edit((57,), "not self._ordering.is_unused", "False", Delegation, "delegate"),
    "cell-of-another-lock": Edit((), "tag = number / DSM_CELLS", "tag = 0"),
    "endless-turn": Edit((), "lock->handovers + 1", "0"),
    "loan-taken-for-grant": Edit((), " || header->page", ""),
}
