"""Formats durations, lists and tables for commands and reports, as text or JSON."""

import json
import math
from collections.abc import Iterable, Sequence
from typing import Any


def seconds(value: float) -> str:
    """Return a duration in seconds as ``4.5 s``, ``41 s``, ``2 min 5 s`` or ``2 h 13 min``."""
    if value < 10:
        return f"{value:.1f} s"
    if value < 120:
        return f"{value:.0f} s"
    minutes, rest = divmod(round(value), 60)
    return f"{minutes} min {rest} s" if minutes < 120 else f"{minutes // 60} h {minutes % 60} min"


def join_words(words: Sequence[str], conjunction: str = "and") -> str:
    """Return ``a``, ``a and b`` or ``a, b and c``."""
    return f" {conjunction} ".join([", ".join(words[:-1]), words[-1]] if len(words) > 1 else words)


def join_numbers(values: Iterable[int]) -> str:
    """Return the distinct numbers in ascending order, joined by `join_words`."""
    return join_words([str(each) for each in sorted(set(values))])


def plural(count: int, one: str, many: str = "") -> str:
    """Return ``1 node`` or ``2 nodes``; `many` is the plural when it is not formed with an s."""
    return f"{count} {one if count == 1 else many or one + 's'}"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return the rows in aligned columns under `head`, or an empty string if there are no rows."""
    rows = list(rows)
    if not rows:
        return ""
    lines = [[printable(cell) for cell in line] for line in (head, *rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(head))]
    padded = ([cell.ljust(width) for cell, width in zip(line, widths, strict=True)] for line in lines)
    return "\n".join("  ".join(cells).rstrip() for cells in padded)


def printable(text: str) -> str:
    """Escape control characters, so that a name chosen by a program cannot control the terminal."""
    return text if text.isprintable() else text.encode("unicode_escape").decode("ascii")


def rows_as_text(names: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
    """Return rows of SQL values in aligned columns, or only the column names if there are no rows."""
    return table(names, [[_cell(value) for value in row] for row in rows]) or "  ".join(names)


def _cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:.6g}"
    return value.hex() if isinstance(value, bytes) else str(value)


def rows_as_json(names: Sequence[str], rows: Iterable[Sequence[Any]], **more: Any) -> str:
    """Return one line of JSON: an object with the fields in `more`, plus ``rows`` as a list of objects.

    If several columns have the same name, the second becomes ``name_2`` and so on.
    """
    unique: list[str] = []
    for name in names:
        candidate, number = name, 1
        while candidate in unique:
            number += 1
            candidate = f"{name}_{number}"
        unique.append(candidate)
    return json.dumps(
        {**more, "rows": [dict(zip(unique, map(_json_value, row), strict=True)) for row in rows]}
    )


def _json_value(value: Any) -> Any:
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return value.hex() if isinstance(value, bytes) else value
