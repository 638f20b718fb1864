"""Programs written against a released version keep working: every name, parameter and flag is still there."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

import dsm

HERE = Path(__file__).parent
RELEASES = sorted(HERE.glob("*.json"))
#: The changelog has an upgrade step for each of these.
REMOVED = {
    "dsm.Statistics: field pages_direct",
    "dsm.Statistics: pages_direct",
    "dsm.testing.Cluster: parameter direct_copy is missing",
}


@pytest.fixture(scope="module")
def current():
    spec = importlib.util.spec_from_file_location("interface", HERE / "interface.py")
    interface = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(interface)
    return interface.describe()


def _changed_parameters(old, new):
    """Yield what a call that worked with the old parameters can't do with the new ones."""
    if old is None or new is None:
        return
    names = [name for name, _, _ in new]
    positional = [name for name, kind, _ in old if kind == "POSITIONAL_OR_KEYWORD"]
    if names[: len(positional)] != positional:
        yield f"positional parameters were {positional}, are {names}"
    defaults = {name: default for name, _, default in new}
    for name, _, default in old:
        if name not in defaults:
            yield f"parameter {name} is missing"
        elif default is not None and defaults[name] is None:
            yield f"parameter {name} has no default any more"
    for name, kind, default in new:
        if name not in {name for name, _, _ in old} and default is None and not kind.startswith("VAR"):
            yield f"new parameter {name} has no default"


def _changes(old, new):
    """Yield what a program that uses the old class or function would miss."""
    yield from (f"field {name}" for name in set(old.get("fields", ())) - set(new.get("fields", ()))
                - new.get("members", {}).keys() if not name.startswith("_"))  # fmt: skip
    yield from (f"base {name}" for name in set(old.get("bases", ())) - set(new.get("bases", ())))
    yield from _changed_parameters(old.get("call"), new.get("call"))
    members = new.get("members", {})
    for name, parameters in old.get("members", {}).items():
        if name not in members and name not in new.get("fields", ()):
            yield name
        else:
            yield from (f"{name}: {each}" for each in _changed_parameters(parameters, members.get(name)))


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_every_released_name_still_works(release, current):
    missing = []
    for module, names in json.loads(release.read_text())["modules"].items():
        for name, described in names.items():
            new = current["modules"][module].get(name)
            if new is None:
                missing.append(f"{module}.{name}")
            else:
                missing += [f"{module}.{name}: {each}" for each in _changes(json.loads(described), new)]
    assert set(missing) - REMOVED == set()


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.stem)
def test_every_released_verb_and_flag_still_exists(release, current):
    missing = [
        f"dsm {verb} {flag}"
        for verb, flags in json.loads(release.read_text())["verbs"].items()
        for flag in ["", *flags]
        if verb not in current["verbs"] or (flag and flag not in current["verbs"][verb])
    ]
    assert missing == []


def test_a_removed_parameter_is_found():
    old = {"members": {"array": [["self", "POSITIONAL_OR_KEYWORD", None], ["fill", "KEYWORD_ONLY", "0"]]}}
    new = {"members": {"array": [["self", "POSITIONAL_OR_KEYWORD", None]]}}
    assert list(_changes(old, new)) == ["array: parameter fill is missing"]


def test_an_asyncio_client_is_created_from_plain_values():
    assert dsm.AsyncLeaseClient(address=("localhost", 7), secret=None, timeout=1).address == "localhost:7"
