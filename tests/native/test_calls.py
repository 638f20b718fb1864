"""The shim and Python agree on the synchronization calls and the statuses."""

import re
from pathlib import Path

import pytest

import dsm._native
from dsm.errors import Status
from dsm.protocol.wire import calls

HEADER = (Path(dsm._native.__file__).parent / "common/calls.h").read_text().replace("\\\n", "")


@pytest.mark.parametrize(("prefix", "enum"), [("OP", calls.Op), ("STATUS", Status)])
def test_constants_have_the_same_numbers(prefix, enum):
    numbers = {
        name: int(number) for name, number in re.findall(rf"#define DSM_{prefix}_(\w+) (\d+)u", HEADER)
    }
    assert numbers
    assert numbers == {name: enum[name] for name in numbers}


@pytest.mark.parametrize("name", ["RELEASING", "ACQUIRING", "WAITING"])
def test_sets_have_the_same_calls(name):
    (members,) = re.findall(rf"#define DSM_{name}_CALLS (.*)", HEADER)
    assert {calls.Op[member] for member in re.findall(r"DSM_CALL\((\w+)\)", members)} == getattr(calls, name)
