"""Formats a `Summary` for one screen of a terminal."""

from __future__ import annotations

import os

from dsm.base.text import printable, table
from dsm.profiling.model import Finding, Summary
from dsm.profiling.summary import percent

_MAX_FINDINGS = 5
_TEXT_WIDTH, _TARGET_WIDTH = 30, 16


def render_screen(summary: Summary) -> str:
    """Return the headline, the notes, and the main findings with their remedies."""
    lines = [summary.headline, *summary.notes]
    largest = sorted(summary.findings, key=lambda it: -it.seconds)[:_MAX_FINDINGS]
    if findings := [it for it in summary.findings if it in largest]:
        arrays = {it.name for it in summary.arrays}
        kind = "array" if all(arrays.issuperset(it.targets) for it in findings) else "object"
        head, *rows = table((" share", "line", kind, "cause"), map(_cells, findings)).split("\n")
        lines += ["", head]
        for row, finding in zip(rows, findings, strict=True):
            lines.append(row)
            advice = f"        try: {printable(finding.remedy)}"
            if finding.remedy and advice not in lines:
                lines.append(advice)
        lines.append("")
    return "\n".join(lines) + "\n"


def _cells(finding: Finding) -> tuple[str, str, str, str]:
    place = f"{os.path.basename(finding.file)}:{finding.line}" if finding.file else "(unknown line)"
    line = f"{printable(place)}  {_shorten(finding.text, _TEXT_WIDTH)}"
    targets = _shorten(", ".join(finding.targets), _TARGET_WIDTH)
    return percent(finding.share).rjust(6), line, targets, finding.explanation


def _shorten(text: str, width: int) -> str:
    text = printable(text)
    return text if len(text) <= width else f"{text[: width - 3]}..."
