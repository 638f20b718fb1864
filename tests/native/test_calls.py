"""The shim and Python agree on the synchronization calls."""

import re
from pathlib import Path

import pytest

import dsm._native
from dsm.protocol.wire import calls

HEADER = (Path(dsm._native.__file__).parent / "common/calls.h").read_text().replace("\\\n", "")


def test_calls_have_the_same_numbers():
    numbers = {name: int(number) for name, number in re.findall(r"#define DSM_OP_(\w+) (\d+)u", HEADER)}
    assert numbers
    assert numbers == {name: calls.Op[name] for name in numbers}


@pytest.mark.parametrize("name", ["RELEASING", "ACQUIRING", "WAITING"])
def test_sets_have_the_same_calls(name):
    (members,) = re.findall(rf"#define DSM_{name}_CALLS (.*)", HEADER)
    assert {calls.Op[member] for member in re.findall(r"DSM_CALL\((\w+)\)", members)} == getattr(calls, name)
