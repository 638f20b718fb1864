"""Implements `Node.load` for the formats that a library decodes: decides which rank reads which tile.

In the serial part, each rank reads its own rows.  Rank 0 reads for the ranks that cannot open the same file,
and sends them their tiles.  Elsewhere, the ranks that make the same call read their rows; see `helping`.
"""

import contextlib
import dataclasses
import os
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.lib.format import drop_metadata

from dsm.base.arguments import short_repr
from dsm.base.types import FileOrigin, RegionOptions
from dsm.errors import DSMError, UsageError
from dsm.system.processes import proc
from dsm.worker.arrays import copying
from dsm.worker.arrays.regions import Region
from dsm.worker.files import formats, helping, loading
from dsm.worker.files.formats.source import Opener, Source, Tile, refusal
from dsm.worker.files.job import Job, has_idle_ranks
from dsm.worker.files.npy import NpyHeader
from dsm.worker.group import Group
from dsm.worker.runtime.current import current_node
from dsm.worker.runtime.progress import ProgressBar

type Array = np.ndarray[Any, Any]
#: The size and the modification time of each file.
type Version = list[tuple[object, int]]


@dataclasses.dataclass(frozen=True)
class Request:
    """One array of a file, whose path is absolute, or an object of the program."""

    opener: Opener
    path: str
    key: str | None

    @property
    def is_file(self) -> bool:
        """False for an object of the program."""
        return not isinstance(self.opener, formats.objects.Sliced)

    @contextlib.contextmanager
    def open(self) -> Iterator[Source]:
        """Open the array, with the dtype of its shared copy."""
        with contextlib.ExitStack() as stack:
            with self.naming_errors():
                source = stack.enter_context(self.opener(self.path, self.key))
            if source.dtype.hasobject:
                raise refusal(
                    self.path, "its items are Python objects, such as text of varying length or dates of "
                    "another calendar. Read them with the format's library, and convert them to a fixed size"
                )  # fmt: skip
            is_kept = source.dtype.isnative or not self.is_file
            native = source.dtype if is_kept else source.dtype.newbyteorder("=")
            yield dataclasses.replace(source, dtype=drop_metadata(native))

    @contextlib.contextmanager
    def naming_errors(self) -> Iterator[None]:
        """Each library has its own exceptions for a damaged file, and few of them name it."""
        try:
            yield
        except DSMError, MemoryError, FileNotFoundError, PermissionError, Warning:
            raise
        except Exception as error:
            raise refusal(self.path, f"{type(error).__name__}: {error}") from error

    def read(self, source: Source, tile: Tile) -> Array:
        """Return a tile's values.  Assignment would silently broadcast or round unexpected ones."""
        with self.naming_errors():
            values = np.asarray(source.read(tile))
            values = values.astype(source.dtype, casting="safe", copy=False)
            return values.reshape([it.stop - it.start for it in tile])

    def read_into(self, source: Source, tile: Tile, target: Array) -> None:
        """Store a tile's values."""
        if source.read_into and target.ndim and target.flags.c_contiguous:
            copying.prepare(target)
            with self.naming_errors():
                source.read_into(tile, target)
        else:
            copying.assign(target, self.read(source, tile))

    def version(self, source: Source) -> Version:
        """Return what distinguishes these files from others with the same path."""
        if not self.is_file:  # only this host surely has the object's files
            return [(proc.host_identity(), 0)]
        return [(it.st_size, it.st_mtime_ns) for it in map(os.stat, source.files or [self.path])]


#: On rank 0, the request of the running parallel call.  Its copy may lack the program's object.
_running: list[Request] = []


def request_for_object(value: Any) -> Request | None:
    """Return a request for an object that gives its values in slices; otherwise None."""
    is_sliced = formats.objects.is_sliced(value)
    return Request(formats.objects.Sliced(value), type(value).__name__, None) if is_sliced else None


def request_for(path: str, key: str | None) -> Request | None:
    """Check the arguments of `Node.load`.  Return None for a .npy file."""
    if key is not None and not isinstance(key, str):
        raise refusal(path, f"key is {short_repr(key)}. Pass a string, or a list of them")
    opener = formats.opener_of(path)
    if opener is not formats.slices.open_array:
        if opener and "*" in path and not os.path.exists(path):
            raise refusal(
                path, "only .npy files can be a pattern. Pass one file, or a folder of Parquet parts"
            )
        os.stat(path)  # the libraries would each report a missing file in their own way
    if not opener and key is not None:
        raise refusal(
            path, "only zarr, HDF5, netCDF and Parquet have keys. Leave out key, or correct the suffix"
        )
    return opener and Request(opener, os.path.abspath(path), key)


def load_region(node: Job, request: Request, options_for: Callable[[NpyHeader], RegionOptions]) -> Region:
    """Create a region with an array of a file, or open the existing region with that name."""
    with request.open() as source, contextlib.ExitStack() as stack:
        version = request.version(source)
        options = options_for(NpyHeader(source.shape, source.dtype, "C", 0))
        if request.is_file:
            place = os.fsencode(os.path.realpath(request.path) + (f":{request.key}" if request.key else ""))
            origin = FileOrigin(place, proc.host_identity(), max(it for _, it in version))
            options = replace(options, origin=origin)

        def read_part(region: Region, rank: int) -> None:
            _read_rows(request, source, region.whole_array(), node.part(source.shape[0], rank=rank))

        fill = None
        if request.is_file and source.shape and helping.is_worthwhile(node, options):
            files = place, source.shape, source.dtype, version
            fill = stack.enter_context(helping.Team(node, options.name, files, read_part).join())
        regions = node._regions
        region, created = regions.create(options, ready=False)
        if not created:
            if request.is_file:
                loading.check_origin(request.path, region, origin)
            return region
        try:
            if fill:
                fill(region)
            elif has_idle_ranks(node) and options.writer is None and source.shape:
                _divide(node, request, version, region.number)
            else:
                with region._filling():
                    _read_rows(request, source, region.whole_array())
            if request.version(source) != version:
                raise refusal(request.path, "it changed while it was being read. Try again")
            node.release()
            regions.mark_ready(region)
        except BaseException:
            region.destroy(force=True)
            raise
    return region


def read_privately(request: Request, source: Source) -> Array:
    """Return an open array as an ordinary one."""
    array = np.empty(source.shape, source.dtype)
    _read_rows(request, source, array)
    return array


def _divide(node: Job, request: Request, version: Version, number: int) -> None:
    _running.append(request)
    try:
        parts = node.parallel(_read_own, pickle.dumps(request), version, number)
        if any(parts):
            node.parallel(_read_for_others, parts, number)
    finally:
        _running.pop()


def _read_own(sent: bytes, version: Version, number: int) -> tuple[int, int] | None:
    """Read this rank's rows.  Return them instead if it lacks the file, the library or a codec."""
    node: Group = current_node()
    array = node._regions.open_to_help(number).whole_array()
    rows, request = node.part(len(array)), pickle.loads(sent) if node.rank else _running[-1]
    with contextlib.suppress(OSError, UsageError), request.open() as source:
        if (source.shape, source.dtype, request.version(source)) == (array.shape, array.dtype, version):
            _read_rows(request, source, array, rows)
            return None
    return rows.start, rows.stop


def _read_rows(request: Request, source: Source, array: Array, rows: slice | None = None) -> None:
    """Only the process that reads the first rows shows its progress."""
    total = array.nbytes if rows is None else 0 if rows.start else array[rows].nbytes
    with contextlib.closing(ProgressBar("loading", request.path, total)) as bar:
        for tile in source.tiles(rows):
            request.read_into(source, tile, target := array[tile] if tile else array)
            bar.advance(target.nbytes)


def _read_for_others(parts: list[tuple[int, int] | None], number: int) -> None:
    """Send tiles to their ranks.  If rank 0 stored them, its node would need memory for all."""
    node: Group = current_node()
    array = node._regions.open_to_help(number).whole_array()
    if node.rank:
        while (message := node.scatter(None)) is not None:
            for tile, values in message:
                copying.assign(array[tile], values)
        return
    request, total = _running[-1], sum(array[slice(*it)].nbytes for it in parts if it)
    with request.open() as source, contextlib.closing(ProgressBar("loading", request.path, total)) as bar:
        for rank, rows in enumerate(parts):
            for tile in source.tiles(slice(*rows)) if rows else ():
                values = request.read(source, tile)
                for _ in node.scatter([[(tile, values)] * (it == rank) for it in range(node.size)]):
                    copying.assign(array[tile], values)
                bar.advance(values.nbytes)
    node.scatter([None] * node.size)
