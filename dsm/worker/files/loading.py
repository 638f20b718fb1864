"""Implements `Node.load` for a .npy file.

If every node can open the file, it becomes the region's source, and managers read pages when they are first
touched.  Otherwise the worker that creates the region copies the whole file into it.
"""

import os
from collections.abc import Callable
from contextlib import closing

import numpy as np
from msgspec.structs import replace

from dsm.base.arguments import short_repr
from dsm.base.types import FileOrigin, RegionOptions, SourceFile
from dsm.errors import PageTimeoutError, UsageError
from dsm.protocol.wire import files
from dsm.system.files.file_systems import current_status
from dsm.system.processes import proc
from dsm.worker.arrays import paging
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.files import npy
from dsm.worker.runtime.progress import ProgressBar

#: Size of one read.  A file whose data fits into one is copied immediately.
_READ_BYTES = 1 << 20


def check_path(path: str | os.PathLike[str]) -> str:
    """Return a path as a string, with ``~`` expanded."""
    try:
        return os.path.expanduser(os.fsdecode(path))
    except TypeError:
        raise UsageError(
            f"path is {short_repr(path)}. Pass a string or a Path as the first argument"
        ) from None


def ask_node(regions: RegionTable, node: int, question: files.FileQuestion) -> files.FileAnswer:
    """Return a node's answer; raise `PageTimeoutError` if the node is lost or does not answer in time."""
    return regions._session.call(files.AskAboutFile(node, question), files.FileAnswer)[0]


def load_region(
    regions: RegionTable,
    path: str | os.PathLike[str],
    options_for: Callable[[npy.NpyHeader], RegionOptions],
    release: Callable[[], None],
) -> Region:
    """Create a region with the data of a .npy file, or open the existing region with that name."""
    path = check_path(path)
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # opening a FIFO must not wait
    try:
        status = current_status(fd)
        header = npy.read_header(fd, path)
        options = options_for(header)
        source = _describe(path, fd, status, header.offset)
        is_lazy = header.nbytes > _READ_BYTES and _all_can_read(regions, source)
        origin = FileOrigin(source.path, proc.host_identity(), source.modified_ns)
        options = replace(options, source=source if is_lazy else None, origin=origin)
        region, created = regions.create(options, ready=False)
        if not created:
            check_origin(path, region, origin)
            return region
        try:
            if not is_lazy:
                with region._filling():
                    _copy(path, fd, source, region)
                if options.consistency == "release":
                    release()
            regions.mark_ready(region)
        except BaseException:
            region.destroy(force=True)
            raise
        return region
    finally:
        os.close(fd)


def check_origin(path: str, region: Region, origin: FileOrigin) -> None:
    """Raise `UsageError` unless an existing region has the values of the requested file."""
    if contents := _other_contents(region, origin):
        raise UsageError(
            f"cannot load {path!r}: the array {region.name!r} exists, with values from {contents}. "
            f"Use another name, call node.destroy({region.name!r}) first, or call "
            f"node.open({region.name!r}) for those values"
        )


def _other_contents(region: Region, requested: FileOrigin) -> str | None:
    """Describe where a region's values came from, unless that is the requested file or a checkpoint."""
    origin = region.options.origin
    if origin is None:
        return "node.array() or node.from_array()"
    if origin == "checkpoint":
        return None
    if origin.path != requested.path:
        return repr(os.fsdecode(origin.path))
    if origin.host == requested.host and origin.modified_ns != requested.modified_ns:
        return "an earlier version of that file"
    return None


def source_for(regions: RegionTable, path: str, offset: int) -> SourceFile | None:
    """Return a file as the source for a new region; None unless every node can read it on demand."""
    with open(path, "rb") as file:
        source = _describe(path, file.fileno(), current_status(file.fileno()), offset)
    source = replace(source, alias=source.path)
    return source if _all_can_read(regions, source) else None


def _describe(path: str, fd: int, status: os.stat_result, offset: int) -> SourceFile:
    real = os.fsencode(os.path.realpath(path))
    # On a network file system, replacing a file takes it away from the other hosts that have it open.
    host = proc.host_identity() if os.access(os.path.dirname(real), os.W_OK) else ""
    alias = f"/proc/{os.getpid()}/fd/{fd}".encode()
    return SourceFile(real, alias, host, status.st_ino, status.st_size, status.st_mtime_ns, offset)


def _all_can_read(regions: RegionTable, source: SourceFile) -> bool:
    try:
        return all(
            ask_node(regions, node, files.ProbeSource(source)).ok for node in regions._attachment.nodes()
        )
    except PageTimeoutError:
        return False


def _copy(path: str, fd: int, source: SourceFile, region: Region) -> None:
    target = np.asarray(region)
    with closing(ProgressBar("loading", path, len(target))) as bar:
        for start in range(0, len(target), _READ_BYTES):
            part = target[start : start + _READ_BYTES]
            data = os.pread(fd, len(part), source.offset + start)
            if len(data) < len(part) or current_status(fd).st_mtime_ns != source.modified_ns:
                raise UsageError(f"cannot load {path!r}: it changed while it was being read. Try again")
            paging.prefetch(part, region._table, write=True)
            part[:] = np.frombuffer(data, np.uint8)
            bar.advance(len(part))
