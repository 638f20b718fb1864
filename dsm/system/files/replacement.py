"""Replaces a file atomically: a temporary file takes the target's name once it is complete and on disk."""

import contextlib
import errno
import os

from dsm.errors import UsageError


class Replacement:
    """The next version of a file.  Write to `fd`, call `commit`, and call `close` in any case.

    The temporary file has no name, unless the file system lacks O_TMPFILE as NFS does.

    Parameters
    ----------
    path
        The target.  By default, symbolic links are followed, and an existing file keeps its mode.
    is_private
        True for a secret.  The file gets mode 0600, and replaces a link instead of following it.  If a crash
        leaves the temporary file behind, its name is `path`, a dot and eight hex digits.
    """

    def __init__(self, path: str, *, is_private: bool = False) -> None:
        target = os.path.abspath(path) if is_private else os.path.realpath(path)
        exists = not is_private and os.path.exists(target)
        if path.endswith("/") or (exists and not os.path.isfile(target)):
            raise UsageError(f"cannot save to {path!r}: it is not a regular file. Choose another path")
        folder, self._target = os.path.split(target)
        if is_private:
            self._name, mode = f"{self._target}.{os.urandom(4).hex()}", 0o600
        else:
            self._name = f".dsm-{os.urandom(8).hex()}"
            mode = os.stat(target).st_mode & 0o777 if exists else 0o666
        with contextlib.ExitStack() as undo:
            self._folder = os.open(folder, os.O_PATH | os.O_DIRECTORY)
            undo.callback(os.close, self._folder)
            undo.callback(self._unlink)
            try:
                self.fd = os.open(folder, os.O_TMPFILE | os.O_RDWR, mode)
                #: Where other processes can open the temporary file.
                self.path = f"/proc/{os.getpid()}/fd/{self.fd}"
                self._has_name = False
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
                    raise
                self.path, self._has_name = os.path.join(folder, self._name), True
                self.fd = os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_RDWR, mode)
            undo.callback(lambda: os.close(self.fd))
            if exists:
                os.fchmod(self.fd, mode)  # the umask may have removed some bits
            self.close = undo.pop_all().close

    def share(self) -> None:
        """Make the writes so far visible to other hosts that can open the temporary file."""
        if self._has_name:
            os.fsync(self.fd)

    def commit(self) -> None:
        """Replace the target."""
        os.fsync(self.fd)
        # A file that is still open for writing cannot be loaded lazily.
        writable, self.fd = self.fd, os.open(f"/proc/self/fd/{self.fd}", os.O_PATH)
        os.close(writable)
        if not self._has_name:
            os.link(f"/proc/self/fd/{self.fd}", self._name, dst_dir_fd=self._folder)
        os.replace(self._name, self._target, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        with contextlib.suppress(PermissionError):  # a directory may be writable without being readable
            sync_directory(f"/proc/self/fd/{self._folder}")

    def _unlink(self) -> None:
        with contextlib.suppress(OSError):
            os.unlink(self._name, dir_fd=self._folder)


def sync_directory(directory: str | os.PathLike[str]) -> None:
    """Write a directory's entries to disk."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some file systems cannot sync a directory
            raise
    finally:
        os.close(fd)
