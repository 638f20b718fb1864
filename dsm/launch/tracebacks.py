"""Uses the standard error output of failed workers to find out which one caused the failure.

When a worker fails, others soon fail as a result, for example because a barrier breaks or a page is lost.
They may even exit before the worker that failed first, which can take a while to exit after it has printed
its traceback and left its barriers.  A worker whose traceback ends with a `dsm.PeerError` is therefore
considered the cause only if no other worker fails with a different error.
"""

import re

from dsm import errors

#: Maximum number of lines to repeat from a traceback.
MAX_LINES = 100


def _names(cls: type[errors.DSMError]) -> set[str]:
    return {cls.__name__}.union(*(_names(sub) for sub in cls.__subclasses__()))


_PEER_ERROR = re.compile(rf"^dsm\.(?:\w+\.)*(?:{'|'.join(sorted(_names(errors.PeerError)))})(?::|$)")
_TRACEBACK = re.compile(r"^\s*\+?\s*(?:Exception Group )?Traceback \(most recent call last\):")


def blames_a_peer(stderr: bytes) -> bool:
    """Return whether the last exception is a `dsm.PeerError`, which means that another process failed."""
    for line in reversed(stderr.decode("utf-8", "replace").splitlines()):
        if line and not line[0].isspace():
            return bool(_PEER_ERROR.match(line))
    return False


def last_traceback(stderr: bytes) -> str:
    """Return the end of the output, starting at the first traceback in its last `MAX_LINES` lines.

    If these lines contain no traceback, return all of them.
    """
    lines = stderr.decode("utf-8", "backslashreplace").rstrip().splitlines()[-MAX_LINES:]
    for number, line in enumerate(lines):
        if _TRACEBACK.match(line):
            return "\n".join(lines[number:])
    return "\n".join(lines)


def last_line(stderr: bytes | bytearray) -> str:
    """Return the last line of text, without the frame of an exception group."""
    lines = stderr.decode("utf-8", "backslashreplace").splitlines()
    return next((line.lstrip(" |") for line in reversed(lines) if line.strip(" |+-")), "")
