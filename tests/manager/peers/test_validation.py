"""Checks on metadata messages of the coordinator."""

from __future__ import annotations

import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import WireError
from dsm.manager.peers import validation
from dsm.protocol.wire import membership as meta

GOOD = RegionInfo(1, RegionOptions(nbytes=8192), 0x5800_0020_0000, (0, 1))
WELCOME = meta.Welcome(1, 2, "00" * 16, 0, [meta.Member(0, "a:1")], [GOOD])
INVALID = {
    "no page size": (RegionInfo, GOOD, {"options": RegionOptions(8192, page_size=0)}),
    "negative size": (RegionInfo, GOOD, {"options": RegionOptions(-1)}),
    "larger than the addresses": (RegionInfo, GOOD, {"options": RegionOptions(1 << 60)}),
    "no members": (RegionInfo, GOOD, {"members": ()}),
    "members with an invalid number": (RegionInfo, GOOD, {"members": (0, 1024)}),
    "a member twice": (RegionInfo, GOOD, {"members": (0, 0)}),
    "not aligned": (RegionInfo, GOOD, {"address": 4096}),
    "address beyond the address space": (RegionInfo, GOOD, {"address": 1 << 47}),
    "number too large": (RegionInfo, GOOD, {"region": 1 << 32}),
    "welcome without the coordinator": (meta.Welcome, WELCOME, {"members": []}),
    "welcome with an invalid number": (meta.Welcome, WELCOME, {"node": 1024}),
    "invalid cluster id": (meta.Welcome, WELCOME, {"cluster": "xyz"}),
    "epoch too large": (meta.Welcome, WELCOME, {"epoch": 1 << 32}),
    "an invalid region in a welcome": (
        meta.Welcome,
        WELCOME,
        {"regions": [RegionInfo(1, RegionOptions(-1), 0, (0,))]},
    ),
    "live nodes without this one": (meta.Members, meta.Members(3, [0, 1]), {"nodes": [0, 2]}),
    "live nodes with an invalid number": (meta.Members, meta.Members(3, [0, 1]), {"nodes": [0, 1, 1 << 40]}),
    "a missing rank on an invalid node": (meta.Ranks, meta.Ranks({3: 1}), {"missing": {3: 1024}}),
    "a negative rank": (meta.Ranks, meta.Ranks({3: 1}), {"missing": {-1: 0}}),
    "decided numbers beyond the last one": (meta.Members, meta.Members(3, [0, 1]), {"decided": 1025}),
}


@pytest.mark.parametrize("case", INVALID)
def test_an_invalid_message_of_the_coordinator_is_refused(case):
    cls, good, change = INVALID[case]
    validation.from_coordinator(good, 1)
    values = {name: getattr(good, name) for name in cls.__struct_fields__} | change
    with pytest.raises(WireError):
        validation.from_coordinator(cls(**values), 1)
