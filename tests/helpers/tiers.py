"""Reads `tests/slow.toml`, which divides the suite between `make test` and `make slow`."""

import tomllib
from pathlib import Path

TESTS = Path(__file__).parents[1]
TABLES = tomllib.loads((TESTS / "slow.toml").read_text())


def is_slow(file, test, tables=TABLES):
    """Return whether a test is in the slow tier.  `file` is relative to `TESTS`."""

    def is_among(names):
        return any(test.startswith(name) if "[" in name else test.split("[")[0] == name for name in names)

    if file in tables["all_except"]:
        return not is_among(tables["all_except"][file])
    return is_among(tables["only"].get(file, ()))
