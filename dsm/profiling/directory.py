"""Checks the directory of a profile before the job starts."""

import errno
import os

from dsm.errors import UsageError


def prepare_directory(path: str) -> str:
    """Create the directory if necessary, and return its absolute path.  Raises `UsageError`."""
    try:
        os.makedirs(path, exist_ok=True)
        if not os.access(path, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, "it is not writable")
        return os.path.abspath(path)
    except OSError as error:
        reason = "it is not a directory" if isinstance(error, FileExistsError) else error.strerror
        raise UsageError(
            f"cannot write a profile to {path!r}: {reason}. Change --profile or DSM_PROFILE"
        ) from None
