"""The switch between the default run and `make matrix`, which adds more seeds, examples and combinations."""

from __future__ import annotations

import os

EVERYTHING = os.environ.get("DSM_MATRIX", "") not in ("", "0")


def repeats(count: int) -> int:
    """Return `count` for `make matrix`, and a fifth of it, rounded up, for the default run."""
    return count if EVERYTHING else -(-count // 5)
