"""States of a page on one node, and the table of all transitions between them.

If the table has no entry for an event in a page's current state, the state is left unchanged and
`InternalError` is raised with the history of the page.  C applies the table (`dsm_transition`).
"""

from enum import IntEnum
from typing import Final

from dsm._native import lib

#: Marks a state for which an event has no entry.
ILLEGAL: Final = 255


class State(IntEnum):
    """State of a page on this node; all but the first three and DORMANT are transient."""

    INVALID = 0
    SHARED = 1
    EXCLUSIVE = 2
    #: Requested for reading; this node has no copy.
    READING = 3
    #: Requested for writing; this node has no copy.
    WRITING = 4
    #: Requested for writing; this node still has its shared copy.
    UPGRADING = 5
    #: Requested by read-ahead; no thread is waiting for it yet.
    AHEAD = 6
    #: The workers are losing write access.  The next state is SHARED.
    DOWNGRADING = 7
    #: The workers are losing all access.  The next state is INVALID.  The update protocol calls this LEAVING.
    INVALIDATING = 8
    #: Under the update protocol: a valid copy to which workers have no access, to see whether they need it.
    DORMANT = 9


S = State

#: Event -> {state before: state after}.  ``sequential.h`` lists the events in the same order.
TRANSITIONS: Final[dict[str, dict[State, State]]] = {
    # Requester
    "ask-read": {S.INVALID: S.READING},
    "ask-write": {S.INVALID: S.WRITING, S.SHARED: S.UPGRADING},
    "ask-ahead": {S.INVALID: S.AHEAD},
    "install-shared": {S.READING: S.SHARED, S.AHEAD: S.SHARED},
    "install-exclusive": {
        S.READING: S.EXCLUSIVE,
        S.WRITING: S.EXCLUSIVE,
        S.UPGRADING: S.EXCLUSIVE,
        S.AHEAD: S.EXCLUSIVE,
    },
    "declined": {S.AHEAD: S.INVALID},
    # A request ended without its pages, because their source or directory node died.
    "abandon": {S.READING: S.INVALID, S.WRITING: S.INVALID, S.UPGRADING: S.SHARED, S.AHEAD: S.INVALID},
    # Holder
    # Some pages of the range may already be shared here, because their readers died.
    "downgrade": {S.EXCLUSIVE: S.DOWNGRADING, S.SHARED: S.SHARED, S.UPGRADING: S.UPGRADING},
    "downgraded": {S.DOWNGRADING: S.SHARED, S.SHARED: S.SHARED, S.UPGRADING: S.UPGRADING},
    "invalidate": {
        S.EXCLUSIVE: S.INVALIDATING,
        S.SHARED: S.INVALIDATING,
        S.UPGRADING: S.WRITING,
        S.AHEAD: S.INVALID,
    },
    # Pages that have been requested again in the meantime stay as they are.
    "invalidated": {
        S.INVALIDATING: S.INVALID,
        S.INVALID: S.INVALID,
        S.READING: S.READING,
        S.WRITING: S.WRITING,
        S.AHEAD: S.AHEAD,
    },
    # Eviction.  Under `bounded`, a slow worker may still have an expired, INVALID copy mapped.
    "evict": {S.SHARED: S.INVALIDATING, S.INVALID: S.INVALIDATING},
    "retain": {S.INVALIDATING: S.SHARED},
    # `bounded` only: a copy has expired
    "expire": {S.SHARED: S.INVALID, S.UPGRADING: S.WRITING},
}
EVENTS: Final = tuple(TRANSITIONS)


def next_states(event: str) -> list[int]:
    """Return one row of the table, indexed by the state before."""
    return [TRANSITIONS[event].get(state, ILLEGAL) for state in State]


#: States in which a worker of this node may read, or write, without a request.
READABLE: Final = frozenset(it for it in State if lib.dsm_permits(it, False))
WRITABLE: Final = frozenset(it for it in State if lib.dsm_permits(it, True))
#: States in which an answer is in flight.
PENDING: Final = frozenset({S.READING, S.WRITING, S.UPGRADING, S.AHEAD})
