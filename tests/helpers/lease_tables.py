"""The invariants of a `LeaseTable`."""

from dsm.errors import InternalError
from dsm.services.protocol.leases.lease_table import _STALE, LeaseTable
from dsm.services.protocol.leases.lease_token import show_id


def check_table(table: LeaseTable) -> None:
    """Raise `InternalError` at the first invariant that does not hold."""
    queued = set(table._queue)
    for identity, record in table._live.items():
        if record.id != identity or (record.deadline_ms, identity) not in queued:
            raise InternalError(f"lease {show_id(identity)} is not in the queue of deadlines")
        if identity in table._ended:
            raise InternalError(f"lease {show_id(identity)} is both alive and ended")
    if len(table._ended) > table._max_ended:
        raise InternalError(f"{len(table._ended)} ended leases are kept, more than {table._max_ended}")
    if len(table._queue) > 2 * len(table._live) + _STALE:
        raise InternalError(f"{len(table._queue)} deadlines are queued for {len(table._live)} leases")
