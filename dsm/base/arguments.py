"""Checks arguments that many public methods take.

Each function converts the argument to the right type, or raises a `UsageError` that shows its name and value.
"""

import operator
from typing import Any, SupportsIndex

from dsm.base import limits
from dsm.base.limits import MAX_TIMEOUT_S
from dsm.base.units import Duration, seconds_of
from dsm.errors import UsageError

#: Messages show at most this many characters of a value.
_MAX_REPR = 120


def short_repr(value: object) -> str:
    """Return ``repr(value)`` on one line and, if it is long, truncated, so that it fits into a message."""
    text = " ".join(repr(value).split())
    return text if len(text) <= _MAX_REPR else f"{text[:_MAX_REPR]}…"


def as_integer(value: Any, what: str, advice: str) -> int:
    """Convert `value` to an int.  Booleans and arrays are not accepted, not even an array with one number.

    The error message contains `what`, the name of the argument, and `advice`, a sentence that says which
    values are allowed.
    """
    try:
        if isinstance(value, bool) or hasattr(value, "__len__"):
            raise TypeError
        return operator.index(value)
    except TypeError:
        raise UsageError(f"{what} is {short_repr(value)}, of type {type(value).__name__}. {advice}") from None


def check_name(name: str | None, what: str) -> str | None:
    """Return `name` unchanged if it is None or a valid name; otherwise raise `UsageError`."""
    if name is None:
        return None
    if not isinstance(name, str):
        raise UsageError(
            f"name of {what} is {short_repr(name)}, of type {type(name).__name__}. Pass a string"
        )
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        raise UsageError(
            f"name of {what} {short_repr(name)} is not valid Unicode. Remove the surrogates"
        ) from None
    if not 0 < size <= limits.MAX_NAME_BYTES or "\0" in name:
        raise UsageError(
            f"name of {what} {short_repr(name)} has {size} bytes. "
            f"Use 1 to {limits.MAX_NAME_BYTES} bytes without NUL"
        )
    return name


def check_timeout(timeout: Duration | None) -> float | None:
    """Convert `timeout` to seconds; None means no limit."""
    if timeout is None:
        return None
    # Numbers are on the hot path of locks.
    seconds = timeout if isinstance(timeout, (float, int)) else seconds_of(timeout, "timeout")
    if timeout is True or not seconds >= 0:  # in `threading`, `acquire(True)` waits without limit
        raise UsageError(
            f"timeout is {timeout!r}. Pass a non-negative number of seconds, text such as '250ms', or None"
        )
    return None if seconds > MAX_TIMEOUT_S else float(seconds)


def check_count(value: SupportsIndex, name: str, lowest: int, highest: int) -> int:
    """Convert `value` to an int, and check that it is between `lowest` and `highest`."""
    try:
        number = -1 if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = -1
    if not lowest <= number <= highest:
        raise UsageError(f"{name} is {value!r}. It must be an integer from {lowest} to {highest}")
    return number


def check_int64(value: SupportsIndex, name: str) -> int:
    """Convert `value` to an int, and check that it fits into a signed 64-bit integer."""
    try:
        number = operator.index(value)
    except TypeError:
        raise UsageError(f"{name} is {value!r}. It must be an integer") from None
    if not -(1 << 63) <= number < 1 << 63:
        raise UsageError(f"{name} is {number}. It must be an integer from -2**63 to 2**63 - 1")
    return number
