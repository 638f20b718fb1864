"""Turns conflicts into a short list of races, in the program's terms: arrays, elements and source lines."""

import math
from collections.abc import Iterable
from typing import Any

import numpy as np
from msgspec.structs import replace

from dsm.base.dtypes import MissingExtensionError, decode_dtype
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.races.checker import Conflict
from dsm.protocol.wire.races import MAX_RACES, Line, Member, ObjectMembers, Race, Spot


class Findings:
    """Up to `MAX_RACES` races.  Races in the same memory between the same lines count as one."""

    def __init__(self) -> None:
        self._races: dict[object, Race] = {}
        self.has_more = False

    @property
    def races(self) -> list[Race]:
        """The races in the order of their discovery."""
        return list(self._races.values())

    def add(self, race: Race) -> None:
        """Add a race, or widen the known one."""
        lines = (frozenset((it.file, it.line) for it in author.places) for author in race.authors)
        key = race.memory, frozenset(lines)
        if known := self._races.get(key):
            lower = race if race.first < known.first else known
            self._races[key] = replace(lower, last=max(known.last, race.last))
        elif len(self._races) < MAX_RACES:
            self._races[key] = race
        else:
            self.has_more = True


def describe(
    info: RegionInfo, conflict: Conflict, between: tuple[Line | None, Line | None] | None = None
) -> Race:
    """Name the memory and the bytes of a conflict."""
    first, last = (Spot(info.address + at, _name_byte(info, at)) for at in (conflict.first, conflict.last))
    one, other = sorted(conflict.authors, key=lambda it: (it.is_read, it))
    return Race(_name_memory(info), first, last, (one, other), between)


def name_members(race: Race, objects: Iterable[ObjectMembers]) -> Race:
    """If a race is in one of these shared objects, name its members instead of bytes."""
    members = [each for it in objects if _name_memory(it.region) == race.memory for each in it.members]

    def named(spot: Spot) -> Spot:
        names = (_name_in_member(it, spot.address) for it in members)
        return Spot(spot.address, next(filter(None, names), spot.name))

    return replace(race, first=named(race.first), last=named(race.last))


def _name_in_member(member: Member, address: int) -> str | None:
    axes = list(zip(member.strides, member.shape, strict=False))
    offset = address - member.address - sum(stride * (size - 1) for stride, size in axes if stride < 0)
    index = [0] * len(axes)
    for axis in sorted(range(len(axes)), key=lambda it: -abs(axes[it][0])):
        stride, size = axes[axis]
        if stride and offset >= 0:
            steps = min(offset // abs(stride), size - 1)
            offset -= steps * abs(stride)
            index[axis] = steps if stride > 0 else size - 1 - steps
    if not 0 <= offset < member.item_bytes:
        return None
    return f"{member.name}, element [{', '.join(map(str, index)) or '()'}]"


def in_block(address: int, block: int) -> str:
    """Name a byte in the heap block that starts at `block`."""
    return f"byte {address - block} of the block at {block:#x}"


def _name_memory(info: RegionInfo) -> str:
    options = info.options
    if options.heap is not None:
        return f"heap {options.heap!r}"
    kind = "array" if options.layout else "shared object" if options.pickled else "region"
    if options.name is not None:
        return f"{kind} {options.name!r}"
    return f"an unnamed {kind}" + (f" of shape {options.layout.shape}" if options.layout else "")


def _name_byte(info: RegionInfo, offset: int) -> str:
    if info.options.use == "extent":  # only the pool's node knows the block
        return f"address {info.address + offset:#x}"
    if info.options.use == "block":
        return in_block(info.address + offset, info.address)
    return _name_element(info.options, offset) or f"byte {offset}"


def _name_element(options: RegionOptions, offset: int) -> str | None:
    """Return None if the byte is padding, or the size of an element is unknown."""
    layout = options.layout
    if layout is None or offset >= options.nbytes:
        return None
    try:
        dtype = decode_dtype(layout.dtype)
    except MissingExtensionError:
        if layout.align:
            return None
        dtype = np.dtype(f"V{options.nbytes // math.prod(layout.shape)}")
    if layout.align:
        row, within = divmod(offset, options.nbytes // layout.shape[0])
        row_bytes = math.prod(layout.shape[1:]) * dtype.itemsize
        if within >= row_bytes:
            return None
        offset = row * row_bytes + within
    item, within = divmod(offset, dtype.itemsize)
    index = np.unravel_index(item, layout.shape, "F" if layout.order == "F" else "C")
    return f"element [{', '.join(map(str, index)) or '()'}]{_name_field(dtype, within)}"


def _name_field(dtype: np.dtype[Any], offset: int) -> str:
    for name, (field, start, *_) in (dtype.fields or {}).items():
        if start <= offset < start + field.itemsize:
            return f"[{name!r}]{_name_field(field, offset - start)}"
    return ""
