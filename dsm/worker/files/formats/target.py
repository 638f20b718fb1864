"""`Target` and `Sink`, the forms in which an adapter gets an array to save, and takes its tiles."""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dsm.worker.files.formats.source import Description

type Array = np.ndarray[Any, Any]
#: Takes the path, a private folder beside it, and the targets by key.  It changes the path only when it exits
#: without an error.
type Creator = Callable[[str, str, dict[str, Target]], contextlib.AbstractContextManager[list[Sink]]]

#: These describe the model's values, and would hide or distort others.
RANGES = {"valid_range", "valid_min", "valid_max", "actual_range"}
_PACKING = {"scale_factor", "add_offset"}
_FILLS = "_FillValue", "missing_value"
#: With one of these attributes, the stored values are not the data.
ENCODINGS = {*_PACKING, *_FILLS}


@dataclasses.dataclass
class Target:
    """An array that will be saved, and the array that it should resemble."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    like: Description = dataclasses.field(default_factory=Description)

    @property
    def chunks(self) -> tuple[int, ...] | None:
        """The model's chunks, as far as they fit."""
        if not self.like.chunks or len(self.like.chunks) != len(self.shape) or 0 in self.shape:
            return None
        return tuple(map(min, self.like.chunks, self.shape))

    def dimensions(self, key: str) -> Sequence[str]:
        """Return the names of the axes."""
        names = self.like.dimensions
        if names and len(names) != len(self.shape):
            raise ValueError(f"like has the dimensions {names}, which {self.shape} lacks. Leave out like")
        return names or [f"{key.rpartition('/')[2]}_{axis}" for axis in range(len(self.shape))]

    def coordinates(self) -> Any:
        """Return the model's coordinates as an xarray dataset that is not decoded, or None."""
        found = self.like.coordinates
        for name, length in zip(self.like.dimensions, self.shape, strict=False):
            if found is not None and found.sizes.get(name, length) != length:
                raise ValueError(
                    f"the array has {length} items along {name!r}, but like has {found.sizes[name]}. "
                    "Leave out like"
                )
        return found

    def plain_attributes(self) -> dict[str, Any]:
        """Return the model's attributes, except for those that say how its values are stored."""
        dropped = {*RANGES, *ENCODINGS, "_Unsigned"}
        return {name: it for name, it in self.like.attributes.items() if name not in dropped}

    def encoding(self) -> Encoding:
        """Return how to store the values by the CF conventions."""
        attributes, stored = self.like.attributes, self.like.stored
        is_packed = _PACKING & attributes.keys() and self.dtype.kind == "f" and "_Unsigned" not in attributes
        if stored is not None and is_packed:
            # Some files have NaN as the fill value of integers.  A library would turn that into a valid 0.
            void = {name for name in _FILLS if stored.kind != "f" and np.isnan(attributes.get(name, 0)).any()}
            return Encoding(
                stored, {name: it for name, it in attributes.items() if name not in RANGES | void}
            )
        is_same_float = stored is not None and stored == self.dtype and stored.kind == "f"
        fills = attributes.keys() & _FILLS if is_same_float else ()
        return Encoding(self.dtype, self.plain_attributes() | {name: attributes[name] for name in fills})


@dataclasses.dataclass
class Encoding:
    """A stored dtype, and the attributes that give its meaning."""

    dtype: np.dtype[Any]
    attributes: dict[str, Any]

    def encode(self, values: Array) -> Array:
        """Return the stored values.  The libraries would let one wrap around, or take it for missing."""
        fills = [it for name in _FILLS for it in np.ravel(self.attributes.get(name, []))]
        if not fills and not _PACKING & self.attributes.keys():
            return values
        stored, is_missing = values, np.isnan(values)
        if _PACKING & self.attributes.keys():
            offset, scale = (
                np.asarray(self.attributes.get(*it)).item() for it in [("add_offset", 0), ("scale_factor", 1)]
            )
            stored = (values.astype(float) - offset) / scale
        is_lost = np.isin(stored, fills)
        if self.dtype.kind in "iu":
            stored, limits = np.rint(stored), np.iinfo(self.dtype)
            fits = (limits.min <= stored) & (stored <= limits.max) & ~np.isin(stored, fills)
            is_lost = ~(fits | (is_missing & bool(fills)))
        if is_lost.any():
            raise ValueError(
                f"the packing or fill value of like cannot represent {values[is_lost][0]}. Leave out like, "
                "or pass an array that is stored in another way"
            )
        return (np.where(is_missing, fills[0], stored) if fills else stored).astype(self.dtype, copy=False)


@dataclasses.dataclass
class Sink:
    """Takes the tiles of some arrays with one shape, in order."""

    keys: Sequence[str]
    #: Takes a tile, and the values of each key.
    write: Callable[..., None]
    #: The pieces that must each be written as a whole.
    chunks: Sequence[int] | None = None
    #: If true, all ranks may call copies of `write`, in any order.
    is_parallel: bool = False
    #: Takes the arguments of `write` on any rank, and returns the one value that `write` gets instead.
    compress: Callable[..., Any] | None = None


def check_coordinate(name: str, values: Any, attributes: Any, wanted: Any) -> None:
    """Raise an error unless a file's coordinate is the model's.  It would mislabel the new array."""
    is_equal = np.array_equal(values, wanted.values, equal_nan=wanted.dtype.kind == "f")
    if not is_equal or attributes.get("units") != wanted.attrs.get("units"):
        raise ValueError(f"its coordinate {name!r} differs from that of like. Use another file")


def required_key(key: str) -> str:
    """Return a key without its outer slashes."""
    if not key:
        raise ValueError("this format needs a key. Pass one, such as key='data'")
    if {"", ".", ".."} & {*key.strip("/").split("/")}:
        raise ValueError(f"{key!r} cannot name an array in this format. Pass a key such as key='data'")
    return key.strip("/")
