"""A *draft* is a new file that replaces its target only once it is complete and on disk."""

from __future__ import annotations

import contextlib
import errno
import os
from typing import Any

from dsm.errors import UsageError
from dsm.system.files.spill import write_all


class Draft:
    """The next version of `path`.  It has no name, unless the file system lacks O_TMPFILE as NFS does."""

    def __init__(self, path: str) -> None:
        target = os.path.realpath(path)
        if path.endswith("/") or (os.path.exists(target) and not os.path.isfile(target)):
            raise UsageError(f"cannot save to {path!r}: it is not a regular file. Choose another path")
        folder, self._target = os.path.split(target)
        self._name = f".dsm-{os.urandom(8).hex()}"
        old_mode = os.stat(target).st_mode & 0o777 if os.path.exists(target) else None
        mode = 0o666 if old_mode is None else old_mode
        with contextlib.ExitStack() as undo:
            self._folder = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
            undo.callback(os.close, self._folder)
            undo.callback(self._unlink)
            try:
                self.fd = os.open(folder, os.O_TMPFILE | os.O_RDWR, mode)
                #: Where other processes can open the draft.
                self.path = f"/proc/{os.getpid()}/fd/{self.fd}"
                self._has_name = False
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
                    raise
                self.path, self._has_name = os.path.join(folder, self._name), True
                self.fd = os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_RDWR, mode)
            undo.callback(lambda: os.close(self.fd))
            if old_mode is not None:
                os.fchmod(self.fd, mode)  # the umask may have removed some bits
            self.close = undo.pop_all().close

    def write(self, data: Any, offset: int) -> None:
        """Write all bytes of a buffer."""
        write_all(self.fd, memoryview(data), offset)

    def share(self) -> None:
        """Make the writes so far visible to other hosts that can open the draft."""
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
        try:
            os.fsync(self._folder)
        except OSError as error:
            if error.errno != errno.EINVAL:  # some file systems cannot sync a directory
                raise

    def _unlink(self) -> None:
        with contextlib.suppress(OSError):
            os.unlink(self._name, dir_fd=self._folder)
