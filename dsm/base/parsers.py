"""Parses values as people type them.  `dsm.base.units` has the grammar of sizes and durations.

A parser takes a value and what to call it in messages.  It returns the typed value or raises `UsageError`.
"""

import json
import os
import re
from collections.abc import Callable, Iterable
from typing import Any

from dsm.base import limits
from dsm.base.arguments import short_repr
from dsm.base.units import bytes_of, milliseconds_of, seconds_of
from dsm.errors import TooLargeError, UsageError

_ON = ("1", "on", "true", "yes")
_OFF = ("0", "off", "false", "no")
_STORES = ("embedded", "etcd")
#: Log levels, with their values in `logging`.
LOG_LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}


def _invalid(value: object, what: str, expected: str) -> UsageError:
    return UsageError(f"{what} is {short_repr(value)}; it must be {expected}")


def _word(value: object) -> str:
    return (value if isinstance(value, str) else str(value)).strip().lower()  # str() names an enum's member


def text(value: str, _what: str) -> str:
    """Accept any text."""
    return value


def switch(value: object, what: str) -> bool:
    """Parse on or off."""
    if _word(value) not in _ON + _OFF:
        raise _invalid(value, what, "on or off")
    return _word(value) in _ON


def is_on(argument: object) -> bool:
    """Return the truth of a Python argument, which is false for text such as ``"off"``."""
    return bool(argument) and not (isinstance(argument, str) and _word(argument) in _OFF)


def resume_switch(value: str, what: str) -> bool | str:
    """Parse on, off or ``"force"``."""
    return "force" if _word(value) == "force" else switch(value, what)


def is_switch_word(value: str) -> bool:
    """Return whether `switch` accepts this text."""
    return _word(value) in _ON + _OFF


def spelled[T](value: T, words: Iterable[str]) -> T | str:
    """Return the word that `value` stands for, or else `value` itself, for the caller to check.

    >>> [spelled(value, ["first-touch", "C"]) for value in ("First_Touch ", "c", "last", 2)]
    ['first-touch', 'C', 'last', 2]
    """
    if not isinstance(value, str):
        return value
    typed = re.sub("[_ ]", "-", _word(value))
    return next((word for word in words if word.lower() == typed), value)


def one_of(words: tuple[str, ...], advice: str = "") -> Callable[[Any, str], str]:
    """Return a parser that accepts only `words`."""

    def word(value: object, what: str) -> str:
        if (found := spelled(_word(value), words)) not in words:
            raise _invalid(value, what, " or ".join(map(repr, words)) + advice)
        return found

    return word


def count_of(things: str, lowest: int, highest: int) -> Callable[[Any, str], int]:
    """Return a parser for a number of `things`."""

    def number(value: str, what: str) -> int:
        if not re.fullmatch(r"[-+]?\d{1,9}", value.strip()) or not lowest <= int(value.strip()) <= highest:
            raise _invalid(value, what, f"a number of {things} from {lowest} to {highest}")
        return int(value.strip())

    return number


def timeout(value: str, what: str) -> float | None:
    """Parse a duration into seconds.  Users type 0 for no limit, which becomes None."""
    seconds = seconds_of(value, what)
    if not seconds >= 0:
        raise _invalid(value, what, "a number of seconds, a duration such as 1h30m, or 0 for no limit")
    return seconds if 0 < seconds <= limits.MAX_TIMEOUT_S else None


def join_timeout(value: str, what: str) -> float:
    """Parse a timeout that cannot exceed the lifetime of a rendezvous."""
    return min(timeout(value, what) or limits.MAX_RENDEZVOUS_S, limits.MAX_RENDEZVOUS_S)


def failure_timeout(value: str, what: str) -> float | None:
    """Parse a timeout that is long enough for heartbeats."""
    if (seconds := timeout(value, what)) is not None and seconds < 0.5:
        raise _invalid(seconds, what, "at least 0.5, or 0 for no limit")
    return seconds


def duration(value: str, what: str) -> float:
    """Parse a finite duration, which may be 0, into seconds."""
    return seconds_of(value, what) and milliseconds_of(value, what) / 1000


def size(value: Any, what: str) -> int:
    """Parse a size into bytes."""
    try:
        return bytes_of(value, what)
    except TooLargeError as error:  # report this like any other invalid value
        raise UsageError(str(error)) from None


def memory_size(value: str, what: str) -> int:
    """Parse the memory limit of a node; 0 means no limit."""
    if 0 < (nbytes := bytes_of(value, what, round_up=True)) < limits.MIN_MEMORY_BYTES:
        raise UsageError(
            f"{what} is {value!r}, which is too little for a node; it must be at least "
            f"{limits.MIN_MEMORY_BYTES >> 20}M, or 0 for no limit"
        )
    return nbytes


def extent_size(value: Any, what: str) -> int:
    """Parse the size by which a heap grows."""
    if not limits.MIN_PAGE_BYTES <= (nbytes := size(value, what)) <= limits.MAX_REGION_BYTES:
        raise _invalid(value, what, f"{limits.MIN_PAGE_BYTES} to {limits.MAX_REGION_BYTES} bytes")
    return nbytes


def heap_size(value: Any, what: str) -> int:
    """Parse the maximum size of a heap; 0 means no limit."""
    if 0 < (nbytes := size(value, what)) < limits.MIN_PAGE_BYTES or nbytes >= 1 << 63:
        raise _invalid(value, what, f"at least {limits.MIN_PAGE_BYTES} bytes, or 0 for no limit")
    return nbytes


def page_size(value: Any, what: str) -> int:
    """Parse the size of a page, and round it up to that of an OS page."""
    nbytes = size(value, what)
    if not limits.MIN_PAGE_BYTES <= nbytes <= limits.MAX_PAGE_BYTES or nbytes & (nbytes - 1):
        raise _invalid(value, what, f"a power of two from {limits.MIN_PAGE_BYTES} to {limits.MAX_PAGE_BYTES}")
    return max(nbytes, limits.OS_PAGE_BYTES)


def address(value: str, what: str) -> int:
    """Parse one end of the address range."""
    try:
        number = int(value, 16)
    except ValueError:
        number = -1
    if not 0 < number < 1 << 47 or number % limits.ADDRESS_ALIGNMENT:
        raise _invalid(
            value, what, f"a hexadecimal multiple of {limits.ADDRESS_ALIGNMENT:#x} below {1 << 47:#x}"
        )
    return number


def path(value: str, _what: str = "") -> str:
    """Expand ``~`` in a path."""
    return os.path.expanduser(value)


def optional_path(value: str, _what: str) -> str | None:
    """Like `path`, but return None for a word such as ``off``."""
    return None if _word(value) in _OFF else path(value)


def rendezvous_path(value: str, _what: str) -> str:
    """Parse a path or ``launcher``."""
    return path(spelled(value, ["launcher"]))


def directory(value: str, what: str) -> str:
    """Return the absolute path of a writable directory."""
    found = os.path.abspath(path(value))
    if not os.path.isdir(found) or not os.access(found, os.W_OK | os.X_OK):
        raise UsageError(
            f"{what} is {value!r}, which is not a writable directory; create it, or name "
            "another directory on a local disk"
        )
    return found


def decode_text(data: bytes) -> str:
    """Decode a text file, without its byte order mark.  Bytes that are no text become U+FFFD."""
    return data.decode(json.detect_encoding(data), "replace")


def log_options(value: str, what: str) -> tuple[int, str]:
    """Parse a log level and the path of the log file; the path is empty for standard error."""
    name, colon, file = value.partition(":")
    if _word(name) not in LOG_LEVELS:
        rest = "optionally followed by a colon and the absolute path of a file"
        raise _invalid(value, what, f"one of {', '.join(LOG_LEVELS)}, {rest}")
    if colon and not path(file).startswith("/"):
        raise UsageError(
            f"{what} is {value!r}; the path after the colon must be absolute, as in info:/tmp/dsm.log"
        )
    if set("{}") & set(file.replace("{pid}", "")):
        raise UsageError(f"{what} is {value!r}; the only placeholder allowed in the path is {{pid}}")
    return LOG_LEVELS[_word(name)], path(file)


def metadata(value: str, _what: str) -> str:
    """Parse ``embedded``, ``etcd`` or etcd's URL."""
    scheme, separator, rest = value.strip().partition("://")
    if (store := spelled(scheme, _STORES) + separator + rest) not in _STORES:
        etcd_endpoints(store)
    return store


def etcd_endpoints(url: str) -> list[tuple[str, int] | str]:
    """Return the hosts and ports in ``etcd://host:port,…``, or the Unix socket in ``etcd:///path``.

    Raises
    ------
    UsageError
        The URL is malformed.
    """
    if url.startswith("etcd:///"):
        return [url.removeprefix("etcd://")]
    if "@" in url:
        raise UsageError("--metadata or DSM_METADATA names a user, but dsm cannot log in to etcd; remove it")
    endpoints: list[tuple[str, int] | str] = []
    for part in url.split(","):
        match = re.fullmatch(r"(?:etcd://)?([\w.-]+|\[[\w:.%]+\])(?::(\d{1,5}))?/?", part.strip(), re.ASCII)
        if not url.startswith("etcd://") or not match or not 0 < (port := int(match[2] or 2379)) < 1 << 16:
            raise UsageError(
                f"--metadata or DSM_METADATA is {url!r}; it must be embedded, etcd, or "
                "etcd://HOST:PORT with further endpoints after commas"
            )
        endpoints.append((match[1].strip("[]"), port))
    return endpoints
