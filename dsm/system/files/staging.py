"""Builds the next version of a file or folder beside it, for libraries that need a path to write to."""

import contextlib
import ctypes
import errno
import fcntl
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator

from dsm.system.files.replacement import sync_directory

_AT_FDCWD, _RENAME_EXCHANGE = -100, 2


@contextlib.contextmanager
def folder_beside(path: str) -> Iterator[str]:
    """Provide an empty folder on a path's file system, and remove what a killed process has left there.

    Only one process of a host has it at a time, so two cannot undo each other's additions to a file.
    """
    outer = os.path.join(os.path.dirname(path), f".dsm-saving-{socket.gethostname()}-{os.getuid()}")
    fd = _locked_folder(outer)
    try:
        for name in os.listdir(outer):
            shutil.rmtree(os.path.join(outer, name), ignore_errors=True)
        yield tempfile.mkdtemp(dir=outer)  # another host that sees this name shares the file system
    finally:
        shutil.rmtree(outer, ignore_errors=True)
        os.close(fd)


def _locked_folder(path: str) -> int:
    """Create and lock a folder.  Its previous holder removes it, so a waiter must start again."""
    while True:
        with contextlib.suppress(FileExistsError):
            os.mkdir(path)
        with contextlib.ExitStack() as undo, contextlib.suppress(FileNotFoundError):
            undo.callback(os.close, fd := os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))
            fcntl.flock(fd, fcntl.LOCK_EX)
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                undo.pop_all()
                return fd


@contextlib.contextmanager
def next_version(path: str, folder: str, is_copied: bool = True) -> Iterator[str]:
    """Provide a copy of a file, or a free path if there is none, and then let that replace the file."""
    staged, before = os.path.join(folder, "next"), _version(path)
    if before:
        _check_closed(path)
    if before and is_copied:
        shutil.copyfile(path, staged)
    yield staged
    if _version(path) != before:
        raise ValueError("another process has changed it during the call. Save again")
    install(staged, path)


def _check_closed(path: str) -> None:
    """Raise an error if HDF5 has locked a file for writing.  Its later changes would be lost."""
    with open(path, "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ValueError("it is open for writing. Close it first") from None
        except OSError:  # the file system has no locks
            pass


def _version(path: str) -> tuple[int, int] | None:
    return ((it := os.stat(path)).st_ino, it.st_mtime_ns) if os.path.exists(path) else None


def install(staged: str, path: str, replaces_folder: bool = False) -> None:
    """Write a file or folder to disk, and give it a path.  A replaced folder takes the staged path."""
    sync(staged)
    with contextlib.suppress(FileNotFoundError):
        shutil.copymode(path, staged)
    if not (replaces_folder and os.path.isdir(path)):
        os.replace(staged, path)  # fails for a folder that is not empty
    elif not _exchange(staged, path):
        old = f"{path}.dsm-old"  # outside the staged folder, which the next save would remove
        shutil.rmtree(old, ignore_errors=True)
        try:
            os.rename(path, old)
            os.rename(staged, path)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.rename(old, staged if os.path.exists(path) else path)
    sync_directory(os.path.dirname(path))


def sync(path: str) -> None:
    """Write a file, or a folder with all its contents, to disk."""
    files = [os.path.join(at, it) for at, _, names in os.walk(path) for it in (*names, "")]
    for file in files or [path]:
        fd = os.open(file, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def _exchange(one: str, other: str) -> bool:
    """Swap two paths atomically.  Return False if the file system cannot, as with NFS."""
    libc = ctypes.CDLL(None, use_errno=True)
    if not libc.renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE):
        return True
    if (code := ctypes.get_errno()) not in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP):
        raise OSError(code, os.strerror(code), other)
    return False
