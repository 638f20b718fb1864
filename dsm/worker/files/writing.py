"""Implements `Node.save` for the formats that a library encodes: decides which rank writes which tile.

Each tile consists of whole chunks, and has one writer.  In the serial part, a rank that has some of its rows
writes it or, if the format allows only one writer, compresses it for rank 0.  Rank 0 gets the rows of all
other tiles in messages, because reading the pages would leave a copy of the array on its node.
"""

import contextlib
import importlib.util
import itertools
import os
import pickle
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from dsm.base import dtypes, masks
from dsm.base.arguments import short_repr
from dsm.errors import DSMError, UsageError
from dsm.system.files import staging
from dsm.worker.arrays import copying, paging
from dsm.worker.files import formats, loading, reading
from dsm.worker.files.formats.source import Description, Source, Tile
from dsm.worker.files.formats.target import Array, Sink, Target
from dsm.worker.files.job import Job, has_idle_ranks
from dsm.worker.group import Group
from dsm.worker.runtime import discarded_errors
from dsm.worker.runtime.current import current_node
from dsm.worker.runtime.progress import ProgressBar

#: On rank 0, the sink of the running parallel call.  It may hold an open file, which cannot be sent.
_open: list[Sink] = []


def save(node: Job | None, path: str, data: Any, key: str | None, like: Any) -> bool:
    """Write an array, or a mapping of them.  Return False instead if the path is for one .npy file."""
    creator = formats.creator_of(path)
    if not creator:
        if key is not None or like is not None or isinstance(data, Mapping):
            raise _refusal(
                path, "a .npy file has one array and no key. Use a suffix such as .zarr, .h5 or .nc"
            )
        return False
    discarded_errors.watch_interrupts()  # h5py has many finalizers, and this process may have no node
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


def _write(node: Job | None, path: str, folder: str, sink: Sink, arrays: list[Array]) -> None:
    widest = max(arrays, key=lambda it: it.itemsize)
    tiles = list(Source(widest.shape, widest.dtype, None, sink.chunks).tiles(None))
    if not (node and has_idle_ranks(node) and all(_is_shared(it, node) for it in arrays) and widest.ndim):
        for tile in _with_progress(path, tiles, True):
            _store(sink, tile, _copies(arrays, tile))
        return
    _open.append(sink)
    try:
        work = sink.write if sink.is_parallel else sink.compress
        sent = pickle.dumps(work) if work else b""
        task = _Task(path, formats.library_of(path), folder if sink.is_parallel else None, sent, tiles)
        node.parallel(_write_on_rank, task, arrays)
    finally:
        _open.pop()


def _is_shared(array: Array, node: Job) -> bool:
    return bool(array.size and paging.region_of(array, node._regions))


def _copies(arrays: list[Array], tile: Tile) -> list[Array]:
    """Copy a tile, because other ranks could change it while it is being compressed."""
    return [np.array(it[tile]) for it in arrays]


def _views(arrays: list[Array], tile: Tile) -> list[Array]:
    """Fetch a tile in this thread.  A library's own threads could not report a page that is lost."""
    return [copying.fetched(it[tile]) for it in arrays]


def _store(sink: Sink, tile: Tile, values: list[Array]) -> None:
    sink.write(tile, *([sink.compress(tile, *values)] if sink.compress else values))


def _with_progress[T](path: str, steps: list[T], is_shown: bool) -> Iterator[T]:
    total = len(steps) * is_shown
    with contextlib.closing(ProgressBar("saving", path, total, lambda done: f"{done / total:.0%}")) as bar:
        for step in steps:
            yield step
            bar.advance(1)


class _Task(NamedTuple):
    """What the other ranks need of a sink."""

    path: str
    library: str
    #: None if only rank 0 may write.
    folder: str | None
    #: The function that writes or compresses a tile, if any.  Unpickling it may need the format's library.
    work: bytes
    tiles: list[Tile]


def _write_on_rank(task: _Task, arrays: list[Array]) -> None:
    node: Group = current_node()
    own, work = node.part(len(arrays[0])), pickle.loads(task.work) if _can_help(task) else None
    *shares, rest = _shares(task.tiles, node.allgather(own if work else slice(0, 0)))
    for tiles in _with_progress(task.path, list(itertools.zip_longest(*shares)), not node.rank):
        done = work(tile, *_views(arrays, tile)) if work and (tile := tiles[node.rank]) else None
        if task.folder is None:
            for tile, chunks in zip(tiles, node.gather(done) or (), strict=False):
                if tile:
                    _open[-1].write(tile, chunks)
    for tile in _with_progress(task.path, rest, not node.rank):
        rows = slice(max(own.start, tile[0].start), min(own.stop, tile[0].stop))
        if pieces := node.gather(_copies(arrays, (rows, *tile[1:]))):
            _store(_open[-1], tile, list(map(np.concatenate, zip(*pieces, strict=True))))


def _can_help(task: _Task) -> bool:
    """Return whether this host has the format's library and, if it would write, the folder."""
    has_folder = task.folder is None or os.path.isdir(task.folder)
    return bool(task.work and has_folder and importlib.util.find_spec(task.library))


def _shares(tiles: list[Tile], parts: list[slice]) -> list[list[Tile]]:
    """Give each tile to a rank whose part has some of its rows.  A further list has the remaining tiles."""
    shares: list[list[Tile]] = [[] for _ in range(len(parts) + 1)]
    for tile in tiles:
        rows = tile[0]
        able = [
            it
            for it, part in zip(shares, parts, strict=False)
            if max(part.start, rows.start) < min(part.stop, rows.stop)
        ]
        min(able or shares[-1:], key=len).append(tile)
    return shares
