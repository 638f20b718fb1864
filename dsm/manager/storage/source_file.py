"""The file from which the untouched pages of a loaded region are read.

Every manager keeps the file open, so deleting or replacing it is harmless.  To survive writes in place, the
manager holds a kernel file lease where it can: a process that opens the file for writing then waits until the
manager has made an unlinked copy.  Each read also checks the file's size and, unless the lease rules out
writes, its modification time.  A lease rules them out only on a local file system: others may grant one that
writers on other hosts do not break.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import signal
import stat
import threading
import time
from collections.abc import Callable

from dsm.base.limits import MAX_PAGE_BYTES
from dsm.base.types import SourceFile
from dsm.manager.events import Event
from dsm.system.files import file_systems
from dsm.system.processes import proc

#: The coarsest resolution of timestamps.  A younger file could change without getting a new one.
_TIMESTAMP_NS = 2_000_000_000
#: Reads of this size stay in the processor's cache.
_READ_BYTES = 256 * 1024
_buffer = memoryview(mmap.mmap(-1, MAX_PAGE_BYTES, mmap.MAP_PRIVATE))


def open_regular(path: bytes, accept: Callable[[os.stat_result], bool]) -> int:
    """Open a file for reading, after checking that it is regular and that `accept` approves of it."""
    handle = os.open(path, os.O_PATH)
    try:
        status = os.fstat(handle)
        if not stat.S_ISREG(status.st_mode) or not accept(status):
            raise OSError(errno.ESTALE, "the file was modified or replaced")
        return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY | os.O_NONBLOCK)
    finally:
        os.close(handle)


def copy_bytes(source: int, start: int, target: int, offset: int, length: int) -> None:
    """Copy between two files inside the kernel.  This moves the position of `target`."""
    os.lseek(target, offset, os.SEEK_SET)
    while length > 0:
        copied = os.sendfile(target, source, start, length)
        if not copied:
            raise OSError(errno.ESTALE, "the file was truncated")
        start, length = start + copied, length - copied


def _lease_break_seconds() -> int:
    """Return a time for which the kernel is sure to keep a writer waiting for a lease."""
    try:
        with open("/proc/sys/fs/lease-break-time") as file:
            return int(file.read()) - 1
    except OSError:
        return 0


class SourceReader:
    """Reads `nbytes` of initial contents from a file.  Failures set `problem` instead of raising."""

    def __init__(self, file: SourceFile, nbytes: int) -> None:
        self.file = file
        self._nbytes = nbytes
        self._fd = -1
        self._is_leased = self._is_copy = self._is_local = False
        self._modified_ns = file.modified_ns
        self._break_s = _lease_break_seconds()
        #: The lease keeps writers out at least until this time, even if one is already waiting.
        self._protected_until = 0.0
        #: Keeps the copying thread from exchanging `_fd` while it is in use.
        self._mutex = threading.Lock()
        #: Why this node cannot read the file; empty if it can.
        self.problem = ""
        #: True once a read has failed.  The region's frames may then be wrong, and must not be used.
        self.failed = False
        self.on_failed: Event[[]] = Event()
        try:
            self._open()
        except OSError as error:
            self.problem = error.strerror or str(error)
            self.close()

    @property
    def is_open(self) -> bool:
        """False if this node could not open the file, or has closed it."""
        return self._fd >= 0

    def _open(self) -> None:
        if self.file.host not in ("", proc.host_identity()):
            raise OSError(errno.EREMOTE, "the file is on another host")
        try:
            self._fd = open_regular(self.file.path, self._is_same)
        except OSError:
            self._fd = open_regular(self.file.alias, self._is_same)
        self._is_local = file_systems.is_local(self._fd)
        has_writer = False
        try:
            fcntl.fcntl(self._fd, fcntl.F_SETSIG, signal.SIGURG)  # ignored, unlike SIGIO
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            self._is_leased = True
        except OSError as error:
            # NFS also reports EAGAIN when it has no delegation.
            has_writer = error.errno == errno.EAGAIN and bool(self.file.host)
        is_young = abs(time.time_ns() - self.file.modified_ns) < _TIMESTAMP_NS
        if has_writer or (is_young and not (self._is_leased and self._is_local)):
            raise OSError(errno.EBUSY, "the file may still be changing")
        if not self._is_same(self._status()):  # a write may have preceded the lease
            raise OSError(errno.ESTALE, "the file was modified")

    def _status(self) -> os.stat_result:
        return os.fstat(self._fd) if self._is_local else file_systems.current_status(self._fd)

    def _is_same(self, status: os.stat_result) -> bool:
        expected = self.file.inode, self.file.size, self._modified_ns
        return (status.st_ino, status.st_size, status.st_mtime_ns) == expected

    def _check(self) -> None:
        if self._is_copy:
            return
        status = self._status()
        if self._is_local and (time.monotonic() < self._protected_until or self._is_lease_intact()):
            self._modified_ns = status.st_mtime_ns  # a new time can only come from `touch` or the like
        if not self._is_same(status):
            raise OSError(errno.ESTALE, "the file was modified")

    def _is_lease_intact(self) -> bool:
        """Return True if no process has tried to open the file for writing, and extend the protection."""
        now = time.monotonic()
        if not self._is_leased or fcntl.fcntl(self._fd, fcntl.F_GETLEASE) != fcntl.F_RDLCK:
            return False
        self._protected_until = now + self._break_s
        return True

    def _end_lease(self, fd: int) -> None:
        with self._mutex:
            with contextlib.suppress(OSError):  # the next read reports it
                self._check()
            self._protected_until = 0.0
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)

    def read(self, start: int, length: int) -> memoryview:
        """Return a range of the region's initial contents.  The next read overwrites the result."""
        data = _buffer[:length]
        stored = min(length, self._nbytes - start)
        data[stored:] = bytes(length - stored)
        try:
            with self._mutex:
                if os.preadv(self._fd, [data[:stored]], self.file.offset + start) < stored:
                    raise OSError(errno.ESTALE, "the file was truncated")
                self._check()
        except OSError as error:
            self.problem = self.problem or error.strerror or str(error)
            if not self.failed:
                self.failed = True
                self.on_failed()
        return data

    def fill(self, page: int, count: int, size: int, write: Callable[[int, memoryview], None]) -> None:
        """Pass the initial contents of pages of `size` bytes to ``write(page, data)``, or set `failed`."""
        step = max(1, _READ_BYTES // size)
        for first in range(page, page + count, step):
            data = self.read(first * size, min(step, page + count - first) * size)
            if not self.failed:
                write(first, data)

    def watch(self) -> bool:
        """Start copying the file if a writer is waiting for it; return True if this must be called again."""
        if self._is_leased and not self._is_lease_intact():
            self._is_leased = False
            threading.Thread(target=self._switch_to_copy, name="dsm-source", daemon=True).start()
        return self._is_leased

    def _switch_to_copy(self) -> None:
        """Continue with a copy, and let the writer proceed.  Without a copy, `_check` detects its writes."""
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            with self._mutex:
                original = os.dup(self._fd)
            stack.callback(os.close, original)
            stack.callback(self._end_lease, original)
            import tempfile  # rarely needed, and it would delay the start of every manager

            copy = stack.enter_context(tempfile.TemporaryFile(dir=os.path.dirname(self.file.path)))
            copy_bytes(original, 0, copy.fileno(), 0, self.file.size)
            with self._mutex:
                self._check()
                os.dup2(copy.fileno(), self._fd, inheritable=False)
                self._is_copy = True

    def close(self) -> None:
        """Close the file, if it is open."""
        with self._mutex:
            if self._fd >= 0:
                os.close(self._fd)
            self._fd, self._is_leased = -1, False
