"""Formats a `Summary` for one screen of a terminal."""

import itertools
import os
import re

from dsm.base.text import printable, table
from dsm.base.units import show_bytes
from dsm.profiling.model import Finding, Summary
from dsm.profiling.summary import percent

_MAX_FINDINGS, _MAX_ARRAYS = 5, 3
_TEXT_WIDTH, _TARGET_WIDTH = 30, 16
#: The end of a name such as ``(heat.py:12)``.
_LINE_OF_ARRAY = re.compile(r":\d+( #\d+)?\)$")


def render_screen(summary: Summary) -> str:
    """Return the headline, the notes, and the main findings with their remedies."""
    lines = [summary.headline, *summary.notes]
    largest = sorted(summary.findings, key=lambda it: -it.seconds)[:_MAX_FINDINGS]
    if findings := [it for it in summary.findings if it in largest]:
        arrays = {it.name for it in summary.arrays}
        kind = "array" if all(arrays.issuperset(it.targets) for it in findings) else "object"
        head, *rows = table(
            (" share", " own", "    moved", "line", kind, "cause"), map(_cells, findings)
        ).split("\n")
        lines += ["", head]
        for row, finding in zip(rows, findings, strict=True):
            lines.append(row)
            advice = f"        try: {printable(finding.remedy)}"
            if finding.remedy and advice not in lines:
                lines.append(advice)
        lines.append("")
        if moved := sorted((it for it in summary.arrays if it.moved_bytes), key=lambda it: -it.moved_bytes):
            sizes = (f"{_bytes(it.moved_bytes)} of {_shorten(it.name, _TARGET_WIDTH)}" for it in moved)
            lines.append(f"moved between nodes: {', '.join(itertools.islice(sizes, _MAX_ARRAYS))}")
    return "\n".join(lines) + "\n"


def _cells(finding: Finding) -> tuple[str, ...]:
    place = f"{os.path.basename(finding.file)}:{finding.line}" if finding.file else "(unknown line)"
    line = f"{printable(place)}  {_shorten(finding.text, _TEXT_WIDTH)}"
    targets = _shorten(", ".join(finding.targets), _TARGET_WIDTH)
    own = percent(finding.own_share) if finding.own_share else ""
    numbers = percent(finding.share).rjust(6), own.rjust(4), _bytes(finding.moved_bytes).rjust(9)
    return *numbers, line, targets, printable(finding.explanation)


def _bytes(nbytes: int) -> str:
    return show_bytes(nbytes) if nbytes else ""


def _shorten(text: str, width: int) -> str:
    text = printable(text)
    end = found[0] if (found := _LINE_OF_ARRAY.search(text)) else ""
    return text if len(text) <= width else f"{text[: max(1, width - 3 - len(end))]}...{end}"
