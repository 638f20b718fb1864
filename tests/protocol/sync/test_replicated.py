"""A backup of synchronization objects refuses the changes that it cannot apply."""

import pytest
from msgspec.msgpack import encode

from dsm.base.types import SyncObject
from dsm.errors import WireError
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.sync.home_calls import HomeCall
from dsm.protocol.sync.replicated import ReplicatedHomes
from dsm.protocol.wire.calls import Op, SyncKind

LOCK = SyncObject(1, "lock", "lock", 0)


@pytest.mark.parametrize(
    "change",
    [
        (HomeCall(0, Op.LOCK_ACQUIRE, LOCK.object, 0, 1 << 32, 1, 0), 0),
        (HomeCall(0, Op.LOCK_ACQUIRE, LOCK.object, 0, 1, -1, 0), 0),
        (HomeCall(0, Op.LOCK_ACQUIRE, LOCK.object, 0, 1, 1, 0), -1),
        (HomeCall(0, SyncKind.CREATE, 2, 0, 0, 0, 0, created=SyncObject(2, "semaphore", "s", 0, -1)), 0),
    ],
    ids=["ticket", "token", "time", "units"],
)
def test_a_number_that_does_not_fit_into_a_record_is_a_wire_error(change):
    replicator = Replicator(1, lambda *_: None, lambda *_: None)
    homes = ReplicatedHomes(replicator, lambda: 0, lambda *_: None)
    for founded in replicator.on_founded:
        founded(0)
    homes.apply(0, encode((HomeCall(0, SyncKind.CREATE, LOCK.object, 0, 0, 0, 0, created=LOCK), 0)))
    with pytest.raises(WireError, match="invalid change"):
        homes.apply(0, encode(change))
