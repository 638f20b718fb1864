"""DSM_CONSISTENCY applies to arrays and regions that name no consistency."""

import pytest

import dsm


@pytest.mark.parametrize(("value", "expected"), [("", "sequential"), ("release", "release")])
def test_the_variable_sets_the_default(node, monkeypatch, value, expected):
    monkeypatch.setenv("DSM_CONSISTENCY", value)
    node.array(f"array {value}", 3)
    node.from_array(f"copy {value}", ())
    node.region(f"region {value}", 3)
    for kind in ("array", "copy", "region"):
        assert node.region(f"{kind} {value}").options.consistency == expected


def test_an_argument_overrides_the_variable(node, monkeypatch):
    monkeypatch.setenv("DSM_CONSISTENCY", "release")
    assert node.region(None, 3, consistency="sequential").options.consistency == "sequential"


@pytest.mark.parametrize("value", ["bounded", "fast"])
def test_other_values_are_refused(node, monkeypatch, value):
    monkeypatch.setenv("DSM_CONSISTENCY", value)
    with pytest.raises(dsm.UsageError, match=f"DSM_CONSISTENCY is '{value}'"):
        node.array(None, 3)
