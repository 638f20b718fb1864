"""Passes a join token through a private file in a directory that all hosts share.

The first node deletes the file once all hosts have joined.  If both the node and the rank that started it are
killed before that, a later job deletes the file.
"""

import contextlib
import hashlib
import os
import re
import stat
import time

from dsm.base.limits import MAX_RENDEZVOUS_S
from dsm.base.settings import settings
from dsm.errors import UsageError
from dsm.system.files.replacement import Replacement
from dsm.system.join_token import JoinToken

_NAME = re.compile(r"\.dsm-job-[0-9a-f]{32}(\.[0-9a-f]{8})?")
_LOCAL_DIRECTORY = "/dev/shm"
_MAX_BYTES = 1 << 16
ADVICE = "Set DSM_RENDEZVOUS on all hosts to a writable directory that they share"


def name_for(job: str) -> str:
    """Return the name of the join token for the job with this cluster-wide name."""
    return f".dsm-job-{hashlib.blake2s(os.fsencode(job), digest_size=16).hexdigest()}"


def path_for(job: str) -> str:
    """Return the path of the job's file in the shared directory."""
    directory = os.path.abspath(settings.rendezvous or os.path.expanduser("~"))
    return os.path.join(directory, name_for(job))


def local_copy(job: str) -> str:
    """Return the path at which Slurm may put a copy of the file on each host, and delete stale copies."""
    _remove_stale(_LOCAL_DIRECTORY)
    return os.path.join(_LOCAL_DIRECTORY, name_for(job))


def write(path: str, join_token: JoinToken) -> None:
    """Create or replace the file atomically."""
    try:
        with contextlib.closing(Replacement(path, is_private=True)) as temporary:
            _check_private(path, temporary.fd)  # some file systems ignore the mode
            with open(temporary.fd, "wb", closefd=False) as file:
                file.write(join_token.encode().encode())
            temporary.commit()
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}. {ADVICE}") from None
    _remove_stale(os.path.dirname(path))


def read(path: str) -> JoinToken | None:
    """Return the join token in the file; None if the file does not exist yet."""
    try:
        # NFS remembers that a name was missing.  Opening the directory makes it ask the server again.
        os.close(os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY))
        with (
            contextlib.suppress(FileNotFoundError),
            open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file,
        ):
            _check_private(path, file.fileno())
            return JoinToken.decode(file.read(_MAX_BYTES))
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}. {ADVICE}") from None
    return None


def remove(paths: list[str]) -> None:
    """Delete the files, if they exist."""
    for path in paths:
        with contextlib.suppress(OSError):
            os.unlink(path)


def _check_private(path: str, descriptor: int) -> None:
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise UsageError(
            f"{path} is not a private file of user {os.geteuid()}: it has owner {status.st_uid} and mode "
            f"{stat.filemode(status.st_mode)}. Set DSM_RENDEZVOUS to a shared directory of your own"
        )


def _remove_stale(directory: str) -> None:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if _NAME.fullmatch(entry.name):
                status = entry.stat(follow_symlinks=False)
                if status.st_uid == os.geteuid() and status.st_mtime < time.time() - MAX_RENDEZVOUS_S:
                    os.unlink(entry.path)
