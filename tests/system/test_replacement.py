"""A file is replaced atomically and durably, with and without unnamed temporary files."""

import os
import stat
from contextlib import closing

import pytest

from dsm.system.files.replacement import Replacement


@pytest.fixture(params=["unnamed", "named"])
def link(request, tmp_path, monkeypatch):
    """Return a symbolic link to a file with mode 0664."""
    if request.param == "named":
        monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)
    (tmp_path / "file").write_text("old")
    (tmp_path / "file").chmod(0o664)
    (tmp_path / "link").symlink_to("file")
    yield tmp_path / "link"
    assert sorted(os.listdir(tmp_path)) == ["file", "link"]


def replace(path, **options):
    with closing(Replacement(str(path), **options)) as temporary:
        os.write(temporary.fd, b"new")
        temporary.commit()


def test_a_link_is_followed_and_the_mode_is_kept(link):
    replace(link)
    assert (link.is_symlink(), link.read_text(), link.stat().st_mode & 0o777) == (True, "new", 0o664)


def test_a_private_file_replaces_the_link(link):
    replace(link, is_private=True)
    assert (link.is_symlink(), link.read_text(), link.stat().st_mode & 0o777) == (False, "new", 0o600)
    assert link.with_name("file").read_text() == "old"


def test_nothing_changes_without_a_commit(link):
    with closing(Replacement(str(link))) as temporary:
        os.write(temporary.fd, b"new")
    assert link.read_text() == "old"


def test_the_file_is_synced_before_the_rename_and_the_directory_after_it(link, monkeypatch):
    synced = []

    def fsync(fd):
        synced.append((stat.S_IFMT(os.fstat(fd).st_mode), link.read_text()))

    monkeypatch.setattr(os, "fsync", fsync)
    replace(link)
    assert synced == [(stat.S_IFREG, "old"), (stat.S_IFDIR, "new")]
