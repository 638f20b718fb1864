"""Backup stores of backup batches: filling a backup, freeing old contents, and malformed input."""

import numpy as np
import pytest

from dsm.errors import WireError
from dsm.protocol.replication.pages.backup_store import BackupStores, StoredRegion
from dsm.protocol.replication.pages.timestamps import pack_runs, unpack_runs
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.page_backups import EndBackupBatch, FreePages, StagePages, StorePages, encode


def make_backup_stores():
    backup_stores = BackupStores(Replicator(0, None, None))
    backup_stores.regions[1] = StoredRegion(pages=4, page_bytes=1, step=1)
    return backup_stores


@pytest.mark.parametrize("parts_before", range(4))
def test_a_backup_batch_may_end_at_any_point_of_a_fill(parts_before):
    leader, backup = make_backup_stores(), make_backup_stores()
    leader.change(0, StorePages(1, [0, 1], [b"a", b"b"], [1, 1]))
    leader.change(0, StagePages(1, [1, 2], [b"c", b"d"]))
    parts = leader.snapshot(0)
    for _ in range(parts_before):
        backup.apply(0, next(parts))
    leader.change(0, EndBackupBatch(2))
    for change in (encode(EndBackupBatch(2)), *parts):
        backup.apply(0, change)
    assert (backup.newest(1, 0, 3), backup.staged) == ((b"acd", 2), {})


def test_only_superseded_contents_are_freed():
    backup_stores = make_backup_stores()
    backup_stores.change(0, StorePages(1, [0, 1, 2], [b"a", b"b", b"c"], [1, 2, 3]))
    (runs,) = pack_runs(np.arange(4), np.full(4, 2))
    backup_stores.free_older(1, *unpack_runs(runs, 4))
    assert backup_stores.led(1)[0].contents == {1: b"b", 2: b"c"}


@pytest.mark.parametrize(
    "change",
    [
        "text",
        FreePages(1, [4]),
        FreePages(1, [-1]),
        StagePages(1, [0], [b"ab"]),
        StorePages(1, [0], [b"a"], []),
    ],
)
def test_a_malformed_change_is_refused(change):
    with pytest.raises(WireError):
        make_backup_stores().apply(0, encode(change))


@pytest.mark.parametrize("words", [[], [0, 1], [3, 2, 1], [-1, 1, 1], [1, (1 << 63) - 1, 1]])
def test_malformed_runs_are_refused(words):
    with pytest.raises(WireError):
        unpack_runs(np.array(words, "<i8").tobytes(), 4)
