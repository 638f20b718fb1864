"""The shim and Python agree on the synchronization calls and the statuses."""

import re
from pathlib import Path

import pytest

import dsm._native
from dsm.errors import Status
from dsm.protocol.wire import calls

HEADER = (Path(dsm._native.__file__).parent / "common/calls.h").read_text()


@pytest.mark.parametrize(("prefix", "enum"), [("OP", calls.Op), ("STATUS", Status)])
def test_constants_have_the_same_numbers(prefix, enum):
    numbers = {
        name: int(number) for name, number in re.findall(rf"#define DSM_{prefix}_(\w+) (\d+)u", HEADER)
    }
    assert numbers
    assert numbers == {name: enum[name] for name in numbers}


@pytest.mark.parametrize("op", [calls.Op.ATOMIC_ADD, calls.Op.ATOMIC_EXCHANGE])
def test_a_relaxed_call_orders_no_memory(op):
    lib = dsm._native.lib
    assert lib.dsm_call_releases(op, 0) and lib.dsm_call_acquires(op, 0)
    assert not lib.dsm_call_releases(op, calls.RELAXED) and not lib.dsm_call_acquires(op, calls.RELAXED)


def test_a_barrier_with_a_value_orders_memory():
    lib, op = dsm._native.lib, calls.Op.BARRIER_WAIT
    assert lib.dsm_call_releases(op, calls.WITH_VALUE) and lib.dsm_call_acquires(op, calls.WITH_VALUE)
