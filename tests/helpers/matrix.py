"""The switches between the default run and the longer ones."""

from __future__ import annotations

import os


def _is_on(variable: str) -> bool:
    return os.environ.get(variable, "") not in ("", "0")


#: `make matrix`: more seeds, examples and combinations.
EVERYTHING = _is_on("DSM_TEST_MATRIX")
#: `make large` and `make scale`: full-size arrays and clusters.
IS_LARGE = _is_on("DSM_TEST_LARGE")
#: `make engines`: all tests of launchers, Dask and Ray.
ALL_ENGINES = _is_on("DSM_TEST_ENGINES")


def repeats(count: int) -> int:
    """Return `count` for `make matrix`, and a fifth of it, rounded up, for the default run."""
    return count if EVERYTHING else -(-count // 5)
