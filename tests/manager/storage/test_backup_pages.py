"""The storage of backup pages."""

import os
from types import SimpleNamespace

import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.storage.backup_pages import BackupPages

PAGE = 4096


@pytest.fixture
def backups():
    region = RegionInfo(1, RegionOptions(nbytes=1 << 36, fill=b"abc"), ADDRESS_LOW, (0, 1))
    backups = BackupPages({1: SimpleNamespace(source=None, region=region)})
    yield backups
    os.close(backups._fd)


def test_companies_keep_their_own_versions_of_a_page(backups):
    backups.shelf(0, 1).write(5, b"x" * PAGE)
    backups.shelf(2, 1).write(5, b"y" * PAGE)
    assert backups.shelf(0, 1).read(4, 2) == bytes(PAGE) + b"x" * PAGE


def test_the_fill_pattern_continues_across_pages(backups):
    backups.shelf(0, 1).fill(1, 2)
    assert backups.shelf(0, 1).read(1, 2) == (b"abc" * PAGE)[PAGE:]


def test_deleting_a_shelf_frees_only_its_own_memory(backups):
    for company in (0, 1):
        for page in (0, 1 << 23):
            backups.shelf(company, 1).write(page, b"x" * PAGE)
    before = backups.resident_bytes
    backups.forget(0, 1)
    while backups.deleted:
        backups.free_part()
    assert 0 < backups.resident_bytes == before // 2


def test_a_new_shelf_reuses_the_range_of_a_deleted_one_and_is_empty(backups):
    backups.shelf(0, 1).write(5, b"x" * PAGE)
    for company in range(1, 20):
        assert backups.shelf(company, 1).read(5, 1) == bytes(PAGE)
        backups.shelf(company, 1).write(5, b"x" * PAGE)
        backups.forget(company - 1, 1)
        backups.free_part()
        backups.free_part()
    assert os.fstat(backups._fd).st_size == 2 << 36
