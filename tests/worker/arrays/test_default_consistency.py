"""`dsm.attach` and DSM_CONSISTENCY set the consistency of arrays and regions that name none."""

import pytest

import dsm
from dsm.worker.runtime.current import current_node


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


def default_of(node):
    return node.region(None, 3).options.consistency


@pytest.mark.parametrize(
    ("variable", "argument", "expected"),
    [("", "release", "release"), ("release", "sequential", "sequential"), ("fast", " Release", "release")],
)
def test_attach_overrides_the_variable(node, monkeypatch, variable, argument, expected):
    monkeypatch.setenv("DSM_CONSISTENCY", variable)
    assert dsm.attach(consistency=argument) is node
    assert default_of(node) == expected


def test_an_argument_of_an_array_overrides_attach(node):
    dsm.attach(consistency="release")
    assert node.region(None, 3, consistency="sequential").options.consistency == "sequential"


@pytest.mark.parametrize("later", [None, "release", "RELEASE"])
def test_a_later_attach_keeps_the_choice(node, later):
    dsm.attach(consistency="release")
    assert default_of(dsm.attach(consistency=later)) == "release"


def test_a_later_attach_cannot_change_the_choice(node):
    dsm.attach(consistency="sequential")
    with pytest.raises(dsm.UsageError, match=r"consistency='release': an earlier .* chose 'sequential'"):
        dsm.attach(consistency="release")
    assert default_of(node) == "sequential"


def test_the_choice_ends_with_the_node(node):
    dsm.attach(consistency="release").close()
    with dsm.attach() as second:
        assert default_of(second) == "sequential"
        dsm.attach(consistency="sequential")


@pytest.mark.parametrize("value", ["bounded", "fast", "", 1, True, b"release", ["release"]])
def test_attach_refuses_other_values_before_it_attaches(value):
    with pytest.raises(dsm.UsageError, match=r"consistency is .*'sequential' or 'release'. For bounded"):
        dsm.attach(consistency=value)
    assert current_node() is None
