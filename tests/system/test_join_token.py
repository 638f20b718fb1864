"""A join token keeps its secret, and its file is private."""

import os

import pytest

from dsm import UsageError
from dsm.system.join_token import JoinToken
from dsm.worker.discovery import token_file

JOIN_TOKEN = JoinToken("alpha", ("127.0.0.1:1",), "5ec2e7" * 8)


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setenv("DSM_RENDEZVOUS", str(tmp_path))
    return token_file.path_for("job")


def test_the_secret_is_not_shown():
    assert "5ec2e7" not in f"{JOIN_TOKEN} {JOIN_TOKEN!r} {JOIN_TOKEN.local_address()}"


@pytest.mark.parametrize("text", ["", "{}", b"\xff", JOIN_TOKEN.encode()[:-1]])
def test_a_malformed_join_token_is_refused(text):
    with pytest.raises(UsageError, match="malformed"):
        JoinToken.decode(text)


def test_only_the_user_can_read_the_file(path):
    assert token_file.read(path) is None
    token_file.write(path, JOIN_TOKEN)
    assert token_file.read(path) == JOIN_TOKEN
    assert os.stat(path).st_mode & 0o077 == 0


def test_a_file_that_others_can_access_is_refused(path):
    token_file.write(path, JOIN_TOKEN)
    os.chmod(path, 0o660)
    with pytest.raises(UsageError, match="not a private file"):
        token_file.read(path)


def test_the_error_for_a_missing_directory_names_the_variable(path):
    with pytest.raises(UsageError, match="DSM_RENDEZVOUS"):
        token_file.write(path + "/file", JOIN_TOKEN)
    with pytest.raises(UsageError, match="DSM_RENDEZVOUS"):
        token_file.read(path + "/file")


def test_only_old_join_tokens_are_deleted(path, tmp_path):
    old, recent, unrelated = *map(token_file.path_for, "ab"), str(tmp_path / ".dsm-job-notes")
    for each in (old, recent, unrelated):
        token_file.write(each, JOIN_TOKEN)
    for each in (old, unrelated):
        os.utime(each, (0, 0))
    token_file.write(path, JOIN_TOKEN)
    assert set(map(str, tmp_path.iterdir())) == {path, recent, unrelated}
