"""Implements `Node.save` for the formats that a library encodes: decides which rank writes which tile.

Each tile consists of whole chunks, and has one writer.  In the serial part, that is a rank that has some of
its rows, if the format allows it and the rank sees the folder.  Rank 0 writes the other tiles.  It gets their
rows in messages, because reading the pages would leave a copy of the array on its node.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from dsm.base import dtypes, masks
from dsm.base.arguments import short_repr
from dsm.errors import DSMError, UsageError
from dsm.system.files import staging
from dsm.worker.arrays import paging
from dsm.worker.files import formats, loading, reading
from dsm.worker.files.formats.source import Description, Source, Tile
from dsm.worker.files.formats.target import Array, Sink, Target
from dsm.worker.files.progress import ProgressBar
from dsm.worker.runtime.current import current_node

#: On rank 0, the sink of the running parallel call.  It may hold an open file, which cannot be sent.
_open: list[Sink] = []


def save(node: Any, path: str, data: Any, key: str | None, like: Any) -> bool:
    """Write an array, or a mapping of them.  Return False instead if the path is for one .npy file."""
    creator = formats.creator_of(path)
    if not creator:
        if key is not None or like is not None or isinstance(data, Mapping):
            raise _refusal(
                path, "a .npy file has one array and no key. Use a suffix such as .zarr, .h5 or .nc"
            )
        return False
    arrays = _arrays(path, data, key)
    targets = {name: Target(it.shape, it.dtype, _model(like, name)) for name, it in arrays.items()}
    real = os.path.realpath(path)
    with (
        _naming_errors(path),
        staging.folder_beside(formats.replaced_by_saving(real)) as folder,
        creator(real, folder, targets) as sinks,
    ):
        for sink in sinks:
            _write(node, path, folder, sink, [arrays[it] for it in sink.keys])
    return True


def _refusal(path: str, why: str) -> UsageError:
    return UsageError(f"cannot save to {path!r}: {why}")


@contextlib.contextmanager
def _naming_errors(path: str) -> Iterator[None]:
    try:
        yield
    except DSMError, MemoryError, Warning:
        raise
    except Exception as error:
        if isinstance(error, OSError) and (error.errno or 0) > 0:
            raise OSError(error.errno, os.strerror(error.errno or 0), path) from error
        raise _refusal(path, str(error)) from error


def _arrays(path: str, data: Any, key: str | None) -> dict[str, Array]:
    """Return the arrays by key; the empty key stands for none."""
    if isinstance(data, Mapping) and key is not None:
        raise _refusal(path, "a mapping has its own keys. Leave out key")
    given = data if isinstance(data, Mapping) else {"" if key is None else key: data}
    if not given or not all(isinstance(it, str) for it in given):
        raise _refusal(path, f"the keys are {short_repr(list(given))}. Pass at least one, and only strings")
    arrays = {name: masks.unmasked_array(it, "save the array") for name, it in given.items()}
    for array in arrays.values():
        dtypes.check_dtype(array.dtype)
    return arrays


def _model(like: Any, key: str) -> Description:
    """Describe the array that `like` names, or else that file's array with this key, or else its only one."""
    if like is None:
        return Description()
    path, *named = like if isinstance(like, tuple) else (like,)
    path = loading.check_path(path)

    def describe(chosen: str | None) -> Description:
        if not (request := reading.request_for(path, chosen)):
            return Description()
        with request.open() as source, request.naming_errors():
            return source.describe()

    if key and not named:
        with contextlib.suppress(UsageError):
            return describe(key)
    try:
        return describe(named[0] if named else None)
    except UsageError as error:
        error.add_note("To choose the array that the new one resembles, pass like=(path, key).")
        raise


def _write(node: Any, path: str, folder: str, sink: Sink, arrays: list[Array]) -> None:
    first = arrays[0]
    tiles = list(
        Source(
            first.shape, max((it.dtype for it in arrays), key=lambda it: it.itemsize), None, sink.chunks
        ).tiles(None)
    )
    is_divided = node and reading.has_idle_ranks(node) and first.ndim
    if is_divided and all(it.size and paging.region_of(it, node._regions) for it in arrays):
        _open.append(sink)
        try:
            node.parallel(
                _write_on_rank, path, folder, sink.write if sink.is_parallel else None, tiles, arrays
            )
        finally:
            _open.pop()
        return
    for tile in _with_progress(path, tiles, True):
        sink.write(tile, *(np.array(it[tile]) for it in arrays))


def _with_progress(path: str, tiles: list[Tile], is_shown: bool) -> Iterator[Tile]:
    total = len(tiles) * is_shown
    with contextlib.closing(ProgressBar("saving", path, total, lambda done: f"{done / total:.0%}")) as bar:
        for tile in tiles:
            yield tile
            bar.advance(1)


def _write_on_rank(path: str, folder: str, write: Any, tiles: list[Tile], arrays: list[Array]) -> None:
    node: Any = current_node()
    own = node.part(len(arrays[0]))
    ranks = node.allgather((own.start, own.stop, bool(write) and os.path.isdir(folder)))

    def writer(number: int, rows: slice) -> int | None:
        able = [
            at
            for at, (start, stop, sees) in enumerate(ranks)
            if sees and max(start, rows.start) < min(stop, rows.stop)
        ]
        return able[number % len(able)] if able else None

    writers = [writer(number, tile[0]) for number, tile in enumerate(tiles)]
    for tile in _with_progress(
        path, [it for it, by in zip(tiles, writers, strict=True) if by == node.rank], not node.rank
    ):
        write(tile, *(np.array(it[tile]) for it in arrays))
    for tile in _with_progress(
        path, [it for it, by in zip(tiles, writers, strict=True) if by is None], not node.rank
    ):
        rows = slice(max(own.start, tile[0].start), min(own.stop, tile[0].stop))
        if pieces := node.gather([np.array(it[rows, *tile[1:]]) for it in arrays]):
            _open[-1].write(tile, *map(np.concatenate, zip(*pieces, strict=True)))
