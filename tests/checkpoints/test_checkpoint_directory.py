"""A checkpoint directory survives interruptions, refuses what it cannot use, and keeps the user's files."""

import contextlib
import errno
import itertools
import os
from unittest import mock

import pytest

from dsm.base.settings import Settings
from dsm.errors import UsageError
from dsm.system.files.checkpoint_directory import CheckpointDirectory, data_path
from dsm.system.files.checkpoint_manifest import Manifest, read_manifest


@pytest.fixture
def directory(tmp_path):
    directory = CheckpointDirectory(str(tmp_path))
    yield directory
    directory.unlock()


def save(directory, step, program="a.py"):
    partial = directory.begin()
    data_path(partial, 0).write_text(str(step))
    directory.commit(partial, Manifest(program, step, {}, [], []))


def test_an_interruption_at_any_call_leaves_a_complete_checkpoint(directory, monkeypatch):
    def interrupting(function, calls):
        def call(*arguments):
            if next(calls) == 0:
                raise KeyboardInterrupt
            return function(*arguments)

        return call

    found = []
    for moment in itertools.count():
        save(directory, 1)
        assert len(os.listdir(directory.path)) == 2
        with monkeypatch.context() as patch:
            calls = itertools.count(-moment)
            for name in ("mkdir", "fsync", "rename", "unlink", "rmdir"):
                patch.setattr(os, name, interrupting(getattr(os, name), calls))
            try:
                save(directory, 2)
                break
            except KeyboardInterrupt:
                pass
        newest = directory.open(resume=True)
        found.append(read_manifest(newest).step)
        assert data_path(newest, 0).read_text() == str(found[-1])
    assert found == sorted(found)
    assert set(found) == {1, 2}


def test_other_programs_checkpoints_and_the_users_files_are_kept(directory, tmp_path):
    save(directory, 1, "other.py")
    save(directory, 2)
    (tmp_path / "dsm-000002/notes").write_text("mine")
    (tmp_path / "region-0.npy").write_text("mine")
    (tmp_path / f"dsm-partial-{0:016}").symlink_to("dsm-000001")
    before = set(tmp_path.rglob("*"))
    save(directory, 3)
    assert before < set(tmp_path.rglob("*"))


def test_a_directory_with_other_contents_is_left_alone(directory, tmp_path):
    (tmp_path / "model.pt").touch()
    with pytest.raises(UsageError, match="no dsm checkpoint"):
        directory.open(resume=True)
    assert os.listdir(tmp_path) == ["model.pt"]


def test_a_new_job_does_not_replace_a_checkpoint(directory):
    save(directory, 4)
    with pytest.raises(UsageError, match=r"step 4\. Continue with --resume"):
        directory.open(resume=False)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b'"version":1,"crc32"', b'"version":3,"other"', "Upgrade dsm"),
        (b'"step": 4', b'"step": 5', "does not match its checksum"),
        (b"dsm checkpoint", b"other", "is not a dsm manifest"),
        (b"}", b"\xff", "is not a dsm manifest"),
    ],
)
def test_a_bad_manifest_is_refused(directory, old, new, message):
    save(directory, 4)
    path = directory.path / "dsm-000001/manifest.json"
    path.write_bytes(path.read_bytes().replace(old, new))
    with pytest.raises(UsageError, match=message):
        directory.open(resume=True)


@pytest.mark.parametrize("name", ["DSM_RESUME", "DSM_CHECKPOINT_EVERY"])
def test_settings_must_be_valid_and_need_a_directory(name):
    with pytest.raises(UsageError, match="needs a directory"):
        _ = Settings({name: "1"}).checkpoints
    with pytest.raises(UsageError, match=f"{name} is 'soon'"):
        _ = Settings({name: "soon", "DSM_CHECKPOINT": "saved"}).checkpoints


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
def test_the_file_system_needs_no_locks(directory, monkeypatch, number):
    monkeypatch.setattr("fcntl.lockf", mock.Mock(side_effect=OSError(number, "no locks")))
    save(directory, 1)
    save(directory, 2)
    assert read_manifest(directory.open(resume=True)).step == 2
    assert sorted(os.listdir(directory.path)) == ["dsm-000002", "dsm.lock"]


def test_without_locks_a_half_deleted_checkpoint_cannot_be_committed(directory, monkeypatch):
    monkeypatch.setattr("fcntl.lockf", mock.Mock(side_effect=OSError(errno.ENOSYS, "no locks")))
    save(directory, 1)
    data_path(partial := directory.begin(), 0).write_text("2")
    other = CheckpointDirectory(str(directory.path))
    with mock.patch("os.rmdir"):
        other.begin()
    other.unlock()
    with pytest.raises(FileNotFoundError):
        directory.commit(partial, Manifest("a.py", 2, {}, [], []))
    assert read_manifest(directory.open(resume=True)).step == 1


@pytest.mark.parametrize(("number", "step"), [(errno.EINVAL, 2), (errno.EIO, 1)])
def test_only_an_unsupported_sync_of_a_directory_is_ignored(directory, monkeypatch, number, step):
    def fsync(fd):
        if os.path.isdir(fd):
            raise OSError(number, os.strerror(number))

    save(directory, 1)
    monkeypatch.setattr(os, "fsync", fsync)
    with contextlib.suppress(OSError):
        save(directory, 2)
    assert read_manifest(directory.open(resume=True)).step == step
