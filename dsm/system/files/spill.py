"""Creates the files in which a node keeps its pages with ``--spill``, and checks their directory.

A spill file never has a name, so the kernel deletes it when its last user exits, even after a crash.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import struct

from dsm.errors import UsageError
from dsm.system.files import file_systems
from dsm.system.libc import last_error, libc

_IN_MEMORY = "which keeps its files in memory"
_COPIES = "which cannot reserve space for overwriting a file"
#: File system types that would pass the trial in `check_directory`, or fail it obscurely.
_UNSUITABLE = {
    file_systems.TMPFS: f"tmpfs, {_IN_MEMORY}",
    file_systems.RAMFS: f"ramfs, {_IN_MEMORY}",
    file_systems.HUGETLBFS: f"hugetlbfs, {_IN_MEMORY}",
    file_systems.ZFS: f"ZFS, {_COPIES}",
    file_systems.BCACHEFS: f"bcachefs, {_COPIES}",
}
_CLEAR_BYTES = 64 * 1024
_FS_IOC_SETFLAGS = 0x40086602
_FS_NOCOW_FL = 0x00800000
_FALLOC_FL_KEEP_SIZE = 1
_FALLOC_FL_PUNCH_HOLE = 2


def create_file(name: str, directory: str | None) -> int:
    """Return the descriptor of a new spill file, or of a memory file `name` if there is no `directory`."""
    if directory is None:
        return os.memfd_create(name, os.MFD_CLOEXEC)
    fd = os.open(directory, os.O_TMPFILE | os.O_EXCL | os.O_RDWR, 0o600)
    try:
        if file_systems.type_of(fd) == file_systems.BTRFS:  # otherwise every overwrite would need new space
            fcntl.ioctl(fd, _FS_IOC_SETFLAGS, struct.pack("l", _FS_NOCOW_FL))
    except OSError:
        os.close(fd)
        raise
    return fd


def allocate(fd: int, low: int, high: int) -> None:
    """Reserve space for a range of bytes.  Unlike `os.posix_fallocate`, this never falls back to writing."""
    _fallocate(fd, _FALLOC_FL_KEEP_SIZE, low, high)


def is_hole(fd: int, offset: int, length: int) -> bool:
    """Return True if a file is known to have no data in this range.  This moves the file's position."""
    try:
        return os.lseek(fd, offset, os.SEEK_DATA) >= offset + length
    except OSError as error:
        return error.errno == errno.ENXIO


def punch(fd: int, low: int, high: int) -> None:
    """Free a range of bytes, which then reads as zeros.  Under gVisor, this can only clear them."""
    try:
        _fallocate(fd, _FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE, low, high)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        for at in range(low, high, _CLEAR_BYTES):
            data = os.pread(fd, min(_CLEAR_BYTES, high - at), at)
            if data != (zeros := bytes(len(data))):  # writing to a hole would allocate it
                write_all(fd, memoryview(zeros), at)


def write_all(fd: int, data: memoryview, at: int) -> None:
    """Write `data` at an offset, continuing after partial writes."""
    while (written := os.pwrite(fd, data, at)) < len(data):
        data = data[written:]
        at += written


def check_directory(directory: str) -> None:
    """Try out a spill file in `directory`.

    Raises
    ------
    UsageError
        The directory cannot hold spill files.
    """
    if reason := _objection(directory):
        raise UsageError(
            f"cannot spill to {directory!r}: {reason}. Set --spill or DSM_SPILL to a writable directory with "
            "free space on a local disk, for example on ext4 or XFS."
        )


def _objection(directory: str) -> str | None:
    feature = "unnamed files (O_TMPFILE)"
    try:
        if kind := _UNSUITABLE.get(file_systems.type_of(directory)):
            return f"it is on {kind}"
        with open(create_file("", directory), "r+b", buffering=0) as file:
            file.truncate(mmap.PAGESIZE)
            feature = "reserving and freeing space (fallocate)"
            allocate(file.fileno(), 0, mmap.PAGESIZE)
            _fallocate(file.fileno(), _FALLOC_FL_PUNCH_HOLE | _FALLOC_FL_KEEP_SIZE, 0, mmap.PAGESIZE)
            feature = "shared memory maps"
            mmap.mmap(file.fileno(), mmap.PAGESIZE).close()
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.ENODEV):
            return f"its file system does not support {feature}"
        return error.strerror
    return None


def _fallocate(fd: int, mode: int, low: int, high: int) -> None:
    while libc.fallocate(fd, mode, low, high - low):
        if ctypes.get_errno() != errno.EINTR:
            raise last_error()
