"""Parses and formats sizes and durations, such as ``64K`` and ``1.5m``."""

import math
import operator
import re
from datetime import timedelta
from typing import Any

from dsm.errors import TooLargeError, UsageError

#: Seconds, text such as ``"1h30m"``, or a `timedelta`.
Duration = float | str | timedelta

_SIZES = {"": 1, "B": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
_DURATIONS_MS = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
}
_NUMBER = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?|\.[0-9]+)\s*([A-Za-z]*)\s*")
#: Text longer than this cannot be a size or a duration.  Messages show only this many characters.
_MAX_TEXT = 40
_MAX_BYTES = 2**63 - 1
_WIRE_BITS = 64
#: About 30 years.  Calculations with longer times could overflow.
MAX_DURATION_MS = 10**12


def bytes_of(size: int | str, what: str = "size", *, round_up: bool = False) -> int:
    """Convert a size to bytes.

    Parameters
    ----------
    size
        A number of bytes, or text with a unit: ``"64K"``, ``"2G"`` or ``"1.5M"`` (``"64KiB"`` and ``"2GB"``
        also work).  Units are powers of 1024.
    what
        What to call the size in messages.
    round_up
        True to round up a fraction without a unit.  Text such as ``"1.6G"`` is always rounded up.

    Raises
    ------
    UsageError
        `size` is negative, not a whole number of bytes, or text that is not a size.
    TooLargeError
        `size` is too large for dsm's protocol.
    """
    if isinstance(size, str):
        _refuse_comma(size, what)
        match = _NUMBER.fullmatch(size[:_MAX_TEXT])
        unit = match[2].upper() if match else "?"
        unit = unit if unit == "B" else unit.removesuffix("IB").removesuffix("B")
        if match is None or unit not in _SIZES or len(size) > _MAX_TEXT:
            raise UsageError(
                f"{what} is {_shown(size)}; give a number of bytes, or a number with the suffix K, M, G "
                "or T, as in 64K"
            )
        value = float(match[1]) * _SIZES[unit] if "." in match[1] else int(match[1]) * _SIZES[unit]
        if round_up or _SIZES[unit] > 1:
            value = math.ceil(value)
        if value != int(value) or value > _MAX_BYTES:
            raise UsageError(f"{what} is {size!r}, which is not a whole number of bytes up to {_MAX_BYTES}")
        return int(value)
    try:
        if isinstance(size, bool):
            raise TypeError
        value = operator.index(size)
    except TypeError:  # for example, an array of several numbers
        raise UsageError(
            f"{what} is {_shown(size)}; pass the number of bytes as an integer, or text such as '64K'"
        ) from None
    bits = value.bit_length()
    if value < 0 or bits > _WIRE_BITS:
        shown = value if bits <= _WIRE_BITS else f"a number of {bits} bits"
        if value < 0:
            raise UsageError(f"{what} is {shown}; it cannot be negative")
        raise TooLargeError(f"{what} is {shown}; the largest possible size is {_MAX_BYTES} bytes")
    return value


def seconds_of(duration: Any, what: str) -> float:
    """Convert a `Duration` to seconds.  Return NaN if it is malformed, so that any check of its range fails.

    Raises
    ------
    UsageError
        `duration` is ambiguous text.  The message calls it `what`.
    """
    try:
        if type(duration).__name__ == "timedelta64":  # float() would ignore its unit
            return float(duration / type(duration)(1, "s"))
        return math.nan if isinstance(duration, bool) else float(duration)
    except OverflowError:
        return math.inf if duration > 0 else -math.inf
    except TypeError, ValueError:
        if isinstance(duration, timedelta):
            return duration.total_seconds()
    if not isinstance(duration, str) or len(duration) > _MAX_TEXT:
        return math.nan
    _refuse_comma(duration, what)
    if re.fullmatch(r"[\d.\s]+M\s*", duration):
        raise UsageError(f"{what} is {duration!r}, which is ambiguous: M marks a size. Write min for minutes")
    text = duration.strip().lower()
    if re.fullmatch(r"\d+:\d\d", text):
        raise UsageError(
            f"{what} is {duration!r}, which is ambiguous: it could start with hours or minutes. "
            f"Write {text}:00 or 00:{text}"
        )
    if clock := re.fullmatch(r"(?:(\d+)-)?(\d+):(\d+):([0-5]\d(?:\.\d+)?)", text):
        text = "{}d{}h{}m{}s".format(*clock.groups("0"))
    parts = _NUMBER.findall(text)
    if not parts or _NUMBER.sub("", text):
        return math.nan
    if not all(unit for _, unit in parts):
        raise UsageError(f"{what} is {duration!r}, which is ambiguous: give each number a unit, as in 1h30m")
    return sum(float(number) * _DURATIONS_MS.get(unit, math.nan) for number, unit in parts) / 1000


def milliseconds_of(duration: Duration, what: str = "duration") -> int:
    """Convert a duration to whole milliseconds; the result is at least 1.

    Parameters
    ----------
    duration
        A number of seconds, a `timedelta`, or text: ``"250ms"``, ``"1h30m"``, ``"01:30:00"``.
    what
        What to call the duration in messages.

    Raises
    ------
    UsageError
        `duration` is malformed, not positive, or longer than `MAX_DURATION_MS`.
    """
    value = seconds_of(duration, what) * 1000
    if not 0 < value <= MAX_DURATION_MS:
        raise UsageError(
            f"{what} is {_shown(duration)}; pass a positive number of seconds or text such as '60s', up to "
            f"{MAX_DURATION_MS} ms"
        )
    return max(1, round(value))


def _refuse_comma(text: str, what: str) -> None:
    if "," in text and re.search(r"\d,\d", text):
        raise UsageError(
            f"{what} is {_shown(text)}, which is ambiguous: the comma could mark decimals or thousands. "
            "Write the number without a comma, as in 1.5 or 1500"
        )


def _shown(value: object) -> str:
    if isinstance(value, str):
        return repr(value if len(value) <= _MAX_TEXT else f"{value[:_MAX_TEXT]}…")
    return repr(value)[:_MAX_TEXT]


def show_bytes(size: float) -> str:
    """Format a size for people to read: ``64 KiB``, ``1.5 GiB``, ``17 B``."""
    for unit, one in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if abs(size) >= one:
            return f"{size / one:.4g} {unit}"
    return f"{size:g} B"


def show_milliseconds(duration: float) -> str:
    """Format a duration for people to read: ``250 ms``, ``59.9 s``, ``5.0 m``."""
    for unit, one in (("h", 3_600_000), ("m", 60_000), ("s", 1000)):
        if abs(duration) >= one:
            return f"{duration / one:.1f} {unit}"
    return f"{duration:.0f} ms"
