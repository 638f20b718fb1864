"""The comparison of two versions, for `make compare`."""

import sys
from pathlib import Path

import pytest

from helpers.side_by_side import compare, summary, take_turns

BOTH = [Path(sys.executable)] * 2


def test_both_versions_report_every_round():
    first, second = take_turns(BOTH, "local-barrier", 2)
    assert list(first) == list(second) == ["local-barrier, one core (us)", "local-barrier, unpinned (us)"]
    assert all(len(values) == 2 and min(values) > 0 for values in (*first.values(), *second.values()))


def test_a_row_without_rounds_reports_its_value():
    (result,) = take_turns(BOTH[:1], "metadata", 1)
    (value,) = result["metadata, unpinned (B/page)"]
    assert value > 0


def test_a_result_that_only_one_version_has_is_named(monkeypatch, capsys):
    monkeypatch.setattr("helpers.side_by_side.take_turns", lambda *_: [{"a": [2], "b": [1]}, {"a": [2]}])
    compare(BOTH[0], "row", 1, 1)
    first, second = map(str.split, capsys.readouterr().out.splitlines())
    assert first[:2] == ["a", "1.00"] and second[:3] == ["b", "no", "ratio:"]


def test_a_row_that_fails_is_named():
    with pytest.raises(SystemExit, match="'no such row'"):
        take_turns(BOTH, "no such row", 1)


def test_the_interval_includes_the_differences_between_starts():
    assert summary([[1.1] * 5] * 4) == pytest.approx((1.1, 1.1, 1.1))
    _, low, high = summary([[0.9] * 50, [1.1] * 50, [1.1] * 50])
    assert low < 1 < high
