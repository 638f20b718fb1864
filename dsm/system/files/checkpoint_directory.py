"""The directory that holds a job's checkpoints.

A checkpoint is a subdirectory.  It has a temporary name while it is being written or deleted, so one with a
final name is always complete.  Cleaning up removes only files with dsm's own names, and follows no links.
"""

import contextlib
import errno
import fcntl
import os
import re
from pathlib import Path

from dsm.errors import UsageError
from dsm.system.files.checkpoint_manifest import FILE_NAME, Manifest, encode_manifest, read_manifest
from dsm.system.files.replacement import sync_directory

_LOCK = "dsm.lock"
#: Errors of file systems without locks, such as Lustre with noflock, or NFS without its lock service.
_NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP)
_COMPLETE = re.compile(r"dsm-([0-9]{6,})")
_PARTIAL = re.compile(r"dsm-partial-[0-9a-f]{16}")
_OWN_FILE = re.compile(rf"region-[0-9]+\.npy|{re.escape(FILE_NAME)}")


class CheckpointDirectory:
    """A directory of checkpoints.  Only the process that has locked it may change it."""

    def __init__(self, path: str) -> None:
        self.path = Path(path)
        self._lock_fd: int | None = None
        #: False once `lock` has found that the file system cannot keep other jobs out.
        self.supports_locks = True

    def open(self, resume: bool) -> Path | None:
        """Create and lock the directory; return the checkpoint to resume from, if there is one."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            names = set(os.listdir(self.path)) - {"lost+found"}
            if FILE_NAME in names and _COMPLETE.fullmatch(self.path.name):
                raise self._unusable("it is a single checkpoint. Pass the directory that contains it")
            if names and _LOCK not in names and not self._complete():
                raise self._unusable(
                    f"it contains {min(names)!r} and no dsm checkpoint. Choose a new or empty directory"
                )
            self.lock()
            complete = self._complete()
            if not complete:
                return None
            newest = complete[max(complete)]
            step = read_manifest(newest).step
        except OSError as error:
            reason = "it is not a directory" if isinstance(error, FileExistsError) else error.strerror
            raise self._unusable(f"{reason}. Choose a directory that you can write to") from None
        if not resume:
            raise self._unusable(
                f"it already has a checkpoint of step {step}. Continue with --resume (DSM_RESUME=1), or "
                "choose another directory"
            )
        return newest

    def lock(self) -> None:
        """Keep other jobs out until `unlock` or the end of this process.  Children don't inherit the lock."""
        if self._lock_fd is not None:
            return
        self._lock_fd = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        try:
            fcntl.lockf(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in _NO_LOCKS:
                self.supports_locks = False
                return
            self.unlock()
            is_taken = error.errno in (errno.EAGAIN, errno.EACCES)
            reason = "another job is using it" if is_taken else f"locking it failed ({error.strerror})"
            raise self._unusable(f"{reason}. Choose another directory") from None

    def unlock(self) -> None:
        """Let other jobs use the directory."""
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def begin(self) -> Path:
        """Return an empty subdirectory for the next checkpoint."""
        self.lock()  # with replicas, the rank that had the lock may have died
        self.remove_partial()
        partial = self._partial_path()
        partial.mkdir()
        return partial

    def commit(self, partial: Path, manifest: Manifest) -> None:
        """Complete a checkpoint whose data files are on disk, and then delete its predecessors."""
        with open(partial / FILE_NAME, "xb") as file:
            file.write(encode_manifest(manifest))
            file.flush()
            os.fsync(file.fileno())
        sync_directory(partial)
        older = self._complete()
        partial.rename(self.path / f"dsm-{max(older, default=0) + 1:06}")
        sync_directory(self.path)
        for path in older.values():
            with contextlib.suppress(OSError, UsageError):  # the new checkpoint is valid regardless
                is_ours = not path.is_symlink() and all(map(_OWN_FILE.fullmatch, os.listdir(path)))
                if is_ours and read_manifest(path).program == manifest.program:
                    path.rename(self._partial_path())
        self.remove_partial()

    def remove_partial(self) -> None:
        """Delete incomplete checkpoints as far as possible, if this process has the lock."""
        if self._lock_fd is None:
            return
        for path in list(self.path.glob("dsm-partial-*")):
            if _PARTIAL.fullmatch(path.name) and not path.is_symlink():
                with contextlib.suppress(OSError):
                    # Another job may be writing it.  Its commit must fail, not succeed with missing files.
                    doomed = path if self.supports_locks else path.rename(self._partial_path())
                    for name in filter(_OWN_FILE.fullmatch, os.listdir(doomed)):
                        (doomed / name).unlink()
                    doomed.rmdir()

    def _complete(self) -> dict[int, Path]:
        matches = map(_COMPLETE.fullmatch, os.listdir(self.path))
        return {int(match[1]): self.path / match[0] for match in matches if match}

    def _partial_path(self) -> Path:
        # A random name keeps the last writes of a killed job out of the next job's checkpoint.
        return self.path / f"dsm-partial-{os.urandom(8).hex()}"

    def _unusable(self, reason: str) -> UsageError:
        return UsageError(f"cannot keep checkpoints in {self.path}: {reason}")


def data_path(checkpoint: Path, index: int) -> Path:
    """Return the data file of the region at this position in the manifest."""
    return checkpoint / f"region-{index}.npy"
