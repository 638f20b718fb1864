"""Parses and formats sizes and durations, such as ``64K`` and ``1.5m``."""

from __future__ import annotations

import math
import operator
import re

from dsm.errors import TooLargeError, UsageError

_SIZES = {"": 1, "B": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
_DURATIONS_MS = {"ms": 1, "s": 1000, "": 1000, "m": 60_000, "h": 3_600_000}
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
        True to accept text such as ``"1.6G"``, which is not a whole number of bytes.

    Raises
    ------
    UsageError
        `size` is negative, not a whole number of bytes, or text that is not a size.
    TooLargeError
        `size` is too large for dsm's protocol.
    """
    if isinstance(size, str):
        match = _NUMBER.fullmatch(size[:_MAX_TEXT])
        unit = match[2].upper() if match else "?"
        unit = unit if unit == "B" else unit.removesuffix("IB").removesuffix("B")
        if match is None or unit not in _SIZES or len(size) > _MAX_TEXT:
            raise UsageError(
                f"{what} is {_shown(size)}; give a number of bytes, or a number with the suffix K, M, G "
                "or T, as in 64K"
            )
        value = float(match[1]) * _SIZES[unit] if "." in match[1] else int(match[1]) * _SIZES[unit]
        if round_up:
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
            f"{what} is {repr(size)[:_MAX_TEXT]}; pass the number of bytes as an integer, or text such as "
            "'64K'"
        ) from None
    bits = value.bit_length()
    if value < 0 or bits > _WIRE_BITS:
        shown = value if bits <= _WIRE_BITS else f"a number of {bits} bits"
        if value < 0:
            raise UsageError(f"{what} is {shown}; it cannot be negative")
        raise TooLargeError(f"{what} is {shown}; the largest possible size is {_MAX_BYTES} bytes")
    return value


def milliseconds_of(duration: float | str, what: str = "duration") -> int:
    """Convert a duration to whole milliseconds; the result is at least 1.

    Parameters
    ----------
    duration
        A number of seconds, or text with a unit: ``"250ms"``, ``"60s"``, ``"5m"``, ``"1h"``.
    what
        What to call the duration in messages.

    Raises
    ------
    UsageError
        `duration` is malformed, not positive, or longer than `MAX_DURATION_MS`.
    """
    if isinstance(duration, str):
        match = _NUMBER.fullmatch(duration[:_MAX_TEXT])
        if match is None or match[2] not in _DURATIONS_MS or len(duration) > _MAX_TEXT:
            raise UsageError(
                f"{what} is {_shown(duration)}; give a number with the suffix ms, s, m or h, as in 60s"
            )
        value = float(match[1]) * _DURATIONS_MS[match[2]]
    else:
        try:
            value = math.nan if isinstance(duration, bool) else float(duration) * 1000
        except (TypeError, ValueError, OverflowError):
            value = math.nan
    if not 0 < value <= MAX_DURATION_MS:
        raise UsageError(
            f"{what} is {duration!r}; pass a positive number of seconds or text such as '60s', up to "
            f"{MAX_DURATION_MS} ms"
        )
    return max(1, round(value))


def _shown(text: str) -> str:
    return repr(text if len(text) <= _MAX_TEXT else f"{text[:_MAX_TEXT]}…")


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
