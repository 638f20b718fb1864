"""Divides the suite: into the tiers of `tests/slow.toml`, and into shards."""

import tomllib
import zlib
from pathlib import Path

TESTS = Path(__file__).parents[1]
TABLES = tomllib.loads((TESTS / "slow.toml").read_text())
NEED_SMALL_PAGES = (TESTS / "machines/small_pages.txt").read_text().splitlines()[1:]


def is_slow(file, test, tables=TABLES):
    """Return whether a test is in the slow tier.  `file` is relative to `TESTS`."""

    def is_among(names):
        return any(test.startswith(name) if "[" in name else test.split("[")[0] == name for name in names)

    if file in tables["all_except"]:
        return not is_among(tables["all_except"][file])
    return is_among(tables["only"].get(file, ()))


def is_in_shard(test, shard):
    """Return whether a test is in a shard such as ``3/32``.  The first number counts modulo the second."""
    number, count = map(int, shard.split("/"))
    return zlib.crc32(test.encode()) % count == number % count
