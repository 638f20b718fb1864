"""`tests/slow.toml` selects the slow tier, and has no stale entries."""

import re

from helpers.tiers import TABLES, TESTS, is_in_shard, is_slow


def test_every_listed_test_exists():
    stale = []
    for file, names in (TABLES["only"] | TABLES["all_except"]).items():
        words = set(re.findall(r"\w+", (TESTS / file).read_text()))
        stale += [f"{file}::{name}" for name in names if name.split("[")[0] not in words]
    assert stale == []


def test_no_file_is_in_both_tables():
    assert not TABLES["only"].keys() & TABLES["all_except"].keys()


def test_an_entry_selects_a_function_or_some_of_its_cases():
    names = ["test_a", "test_b[2-"]
    tables = {"only": {"few.py": names}, "all_except": {"most.py": names}}
    listed, others = ["test_a", "test_a[1]", "test_b[2-x]"], ["test_ab", "test_b[3-x]"]
    for file, slow in ("few.py", listed), ("most.py", others), ("new.py", []):
        assert [test for test in listed + others if is_slow(file, test, tables)] == slow


def test_consecutive_shards_contain_every_test_once():
    tests = [f"test_a[{number}]" for number in range(100)]
    shards = [[test for test in tests if is_in_shard(test, f"{number}/4")] for number in range(7, 11)]
    assert all(shards)
    assert sorted(test for shard in shards for test in shard) == sorted(tests)
