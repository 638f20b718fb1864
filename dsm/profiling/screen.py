"""Formats a `Summary` for one screen of a terminal."""

from __future__ import annotations

import os

from dsm.base.text import printable, table
from dsm.profiling.model import Finding, Summary
from dsm.profiling.summary import percent

_MAX_FINDINGS = 5
_LINE_WIDTH, _TARGET_WIDTH = 40, 12


def render_screen(summary: Summary) -> str:
    """Return the headline, the notes, and the main findings with their remedies."""
    lines = [summary.headline, *summary.notes]
    if findings := summary.findings[:_MAX_FINDINGS]:
        head, *rows = table((" share", "line", "array", "cause"), map(_cells, findings)).split("\n")
        lines += ["", head]
        for row, finding in zip(rows, findings, strict=True):
            lines.append(row)
            if finding.remedy:
                lines.append(f"        try: {printable(finding.remedy)}")
        lines.append("")
    return "\n".join(lines) + "\n"


def _cells(finding: Finding) -> tuple[str, str, str, str]:
    place = f"{os.path.basename(finding.file)}:{finding.line}" if finding.file else "(no Python line)"
    line = _shorten(f"{place}  {finding.text}", max(_LINE_WIDTH, len(place) + 3))
    targets = _shorten(", ".join(finding.targets), _TARGET_WIDTH)
    return percent(finding.share).rjust(6), line, targets, finding.explanation


def _shorten(text: str, width: int) -> str:
    text = printable(text)
    return text if len(text) <= width else f"{text[: width - 3]}..."
