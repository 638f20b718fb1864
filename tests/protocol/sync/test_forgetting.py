"""Objects are forgotten and destroyed in a simulated cluster, which detects a bug in each rule."""

import pytest

from dsm.errors import LimitError, WireError
from dsm.manager.coordinator.sync_names import SyncNames
from dsm.manager.metadata import embedded, sync_objects
from dsm.manager.sync.router import Sync
from dsm.protocol.sync.forgetting import decode_numbers
from dsm.protocol.sync.lock import LockState
from dsm.protocol.vector_time import ObjectTimes
from dsm.protocol.wire.membership import FoundSync
from helpers.lifetimes import run_lifetimes
from simulator.world import Violation

MUTANTS = {
    "the time is dropped": (ObjectTimes, "forget", lambda times, number: times._times.pop(number, None)),
    "the time stays at its home": (SyncNames, "_pass_time_on", lambda _, info, then: then(FoundSync(info))),
    "opening does not wait": (SyncNames, "_defer", lambda *_: False),
    "closing does not wait": (Sync, "flush", lambda sync, home, then: then()),
    "loans are not returned": (Sync, "wind_down", lambda *_: set()),
    "deaths are forgotten": (LockState, "is_idle", property(lambda lock: not lock.holders)),
}


def test_names_outlive_their_objects():
    assert sum(map(run_lifetimes, range(40))) > 40 * 12  # for 6 names


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_detected(name, monkeypatch):
    monkeypatch.setattr(*MUTANTS[name])
    with pytest.raises(Violation):
        for seed in range(200):
            run_lifetimes(seed)


@pytest.mark.parametrize("length", [3, 260])
def test_a_malformed_list_of_objects_is_rejected(length):
    with pytest.raises(WireError, match="malformed"):
        decode_numbers(bytes(length))


def test_only_transient_objects_reuse_numbers(monkeypatch):
    monkeypatch.setattr(sync_objects, "_SHARED_NUMBERS", 1)
    monkeypatch.setattr(sync_objects, "_CYCLIC_NUMBERS", range(4, 7))
    store = embedded.MetadataStore()

    def use(kind):
        store.sync.delete_sync(number := store.sync.open_sync(kind, "brief", 0, (0,)).object)
        return number

    assert [use("lock"), store.sync.open_sync("lock", "kept", 0, (0,)).object] == [1, 5]
    assert [use("lock") for _ in range(4)] == [6, 4, 6, 4]
    assert [use("atomic"), use("event")] == [2, 3]
    with pytest.raises(LimitError, match="all 3 numbers"):
        use("atomic")
    store.close()
