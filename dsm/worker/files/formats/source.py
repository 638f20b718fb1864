"""`Source`, the form in which every adapter presents an array, and what the adapters have in common."""

import contextlib
import dataclasses
import importlib
import itertools
import math
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np

from dsm.errors import UsageError

type Tile = tuple[slice, ...]
#: Takes a path and a key.
type Opener = Callable[[str, str | None], contextlib.AbstractContextManager[Source]]

#: A rank decodes about this much at a time, unless one chunk is larger.
_TILE_BYTES = 16 << 20
_LISTED_KEYS = 30


@dataclasses.dataclass
class Description:
    """How an array is stored, so that another one can be stored alike."""

    #: The dtype before decoding.
    stored: np.dtype[Any] | None = None
    chunks: Sequence[int] | None = None
    attributes: dict[str, Any] = dataclasses.field(default_factory=dict)
    dimensions: Sequence[str] = ()
    #: An xarray dataset with the coordinates, which are not decoded, and the attributes of the file.
    coordinates: Any = None
    #: By the name of a format: further arguments for its library, such as the compression.
    options: dict[str, dict[str, Any]] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass
class Source:
    """An array in an open file."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    #: Takes a tile, and returns its decoded values.
    read: Any
    #: The shape of the pieces that the library decodes as a whole; None if it can read any range.
    chunks: Sequence[int] | None = None
    #: If the pieces have different numbers of rows: where each begins, followed by the length.
    edges: Sequence[int] | None = None
    #: The files that have the values, if the path does not change with them.
    files: Sequence[str] = ()
    describe: Callable[[], Description] = Description
    #: Takes a tile and an array for its values, if the library can decode into that.  This saves a copy.
    read_into: Callable[[Tile, Any], object] | None = None

    def tiles(self, rows: slice | None) -> Iterator[Tile]:
        """Cover some or all rows with tiles that divide no chunk, except at the ends of the rows."""
        if not self.shape:
            yield ()
            return
        rows, steps = rows or slice(0, self.shape[0]), self._tile_shape()
        edges = [[*range(0, length, step), length] for length, step in zip(self.shape, steps, strict=True)]
        inner = [it for it in self.edges or edges[0] if rows.start < it < rows.stop]
        edges[0] = [rows.start, *inner, rows.stop] if rows.start < rows.stop else []
        yield from itertools.product(*(itertools.starmap(slice, itertools.pairwise(it)) for it in edges))

    def _tile_shape(self) -> list[int]:
        """Join chunks along the last axis first, so that a tile's items lie together in memory."""
        steps = [
            max(1, min(pair)) for pair in zip(self.chunks or [1] * len(self.shape), self.shape, strict=True)
        ]
        for axis in reversed(range(len(steps))):
            room = max(1, _TILE_BYTES // (math.prod(steps) * max(1, self.dtype.itemsize)))
            steps[axis] = max(1, min(steps[axis] * room, self.shape[axis]))
        return steps


def refusal(path: str, why: str) -> UsageError:
    """Return the error for a file that cannot be loaded."""
    return UsageError(f"cannot load {path!r}: {why}")


def library(name: str, extra: str, path: str) -> Any:
    """Import the library for a format."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        why = f"{error.name} is not installed. Run pip install 'dsm[{extra}]'"
        raise UsageError(f"cannot open {path!r}: {why}") from None


def only_key(path: str, keys: Collection[str]) -> str:
    """Return the key of a file's only array."""
    if len(keys) != 1:
        raise refusal(path, f"it has {len(keys)} arrays. {_choices(keys)}")
    return next(iter(keys))


def unknown_key(path: str, key: str, keys: Collection[str]) -> UsageError:
    """Return the error for a key that names no array."""
    return refusal(path, f"it has no array {key!r}. {_choices(keys)}")


def _choices(keys: Collection[str]) -> str:
    if not keys:
        return "Pass another file"
    more = f" and {len(keys) - _LISTED_KEYS} more" if len(keys) > _LISTED_KEYS else ""
    return f"Choose one of these keys: {', '.join(map(repr, sorted(keys)[:_LISTED_KEYS]))}{more}"


def by_number(path: str) -> tuple[list[Any], str]:
    """Return a key that sorts part_2 before part_10."""
    return [int(it) if at % 2 else it for at, it in enumerate(re.split(r"([0-9]+)", path))], path
