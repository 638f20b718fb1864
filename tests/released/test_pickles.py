"""The pickles of the latest release still load.  A checkpoint's shared objects can contain them."""

import dataclasses
import json
import pickle
import typing
from pathlib import Path

import pytest

import dsm
from released.pickles import samples

RECORDED = json.loads((Path(__file__).parents[1] / "vectors" / "pickles_0.3.0.json").read_text())


@pytest.fixture(scope="module")
def current():
    with dsm.attach() as node:
        yield samples(node)


def _load(name, current):
    """Load a recorded object as if it came from the running cluster."""
    data = bytes.fromhex(RECORDED["objects"][name])
    return pickle.loads(data.replace(RECORDED["cluster"].encode(), current["node"].cluster.encode()))


def test_classes_and_functions_are_found():
    for name, data in RECORDED["names"].items():
        assert pickle.loads(data.encode()) is getattr(dsm, name)


def test_objects_keep_their_classes_and_fields(current):
    for name in RECORDED["objects"].keys() - {"lease", "array"}:
        loaded = _load(name, current)
        assert type(loaded) is type(current[name]) and repr(loaded)


def test_references_open_the_same_memory(current):
    current["array"][3] = 7
    assert _load("array reference", current).array()[3] == 7
    assert _load("region", current).address == current["region"].address
    assert _load("heap", current).name == "heap"


def test_a_lease_is_looked_up_by_its_id(current):
    with pytest.raises(dsm.UnknownLeaseError, match=str(_load("lease reference", current).id)):
        _load("lease", current)


def test_public_names_pickle_with_a_public_module():
    exported = [getattr(dsm, name) for name in dsm.__all__]
    assert {each.__module__ for each in exported if callable(each)} == {"dsm", "dsm.errors"}


def test_the_fields_of_public_classes_have_types_that_serializers_can_resolve():
    classes = [each for name in dsm.__all__ if dataclasses.is_dataclass(each := getattr(dsm, name))]
    assert classes and all(map(typing.get_type_hints, classes))
