"""Reads which functions and lines of the shim have run."""

from __future__ import annotations

import json
import subprocess
from collections import defaultdict
from pathlib import Path

from helpers.c_source import NATIVE


def missed_lines(folder: Path) -> dict[str, list[int] | None]:
    """Map each ``file:function`` to its lines that have not run, or to None if it was never called."""
    command = ["gcov", "--json-format", "--stdout", *sorted(folder.glob("*.gcno"))]
    reports = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout
    counts = defaultdict(lambda: defaultdict(int))
    for file in (it for report in reports.splitlines() for it in json.loads(report)["files"]):
        path = Path(file["file"])
        for line in (
            file["lines"] if path.is_relative_to(NATIVE) else ()
        ):  # a header occurs in several reports
            if function := line.get("function_name"):
                counts[f"{path.relative_to(NATIVE)}:{function}"][line["line_number"]] += line["count"]
    return {
        name: sorted(line for line, count in lines.items() if not count) if any(lines.values()) else None
        for name, lines in counts.items()
    }
