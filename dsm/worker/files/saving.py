"""Implements `Node.save` for a .npy file.

The calling worker creates a temporary file and lets every node's manager write the stripes that it has, so no
other worker takes part.  The caller writes the rest through ordinary memory accesses: strided views, stripes
that are split among nodes, and the stripes of nodes that cannot open the file.  Managers write only whole
file blocks, so the caller also writes the blocks at their borders.  Managers send it these *edges*, because a
memory access would have to wait for pinned pages.
"""

import os
import threading
import warnings
from _queue import SimpleQueue  # the program may have its own queue.py
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any

import numpy as np

from dsm.base import dtypes, masks
from dsm.errors import PageTimeoutError, UsageError
from dsm.protocol.wire import files
from dsm.protocol.wire.files import FILE_BLOCK_BYTES, Stripe
from dsm.system.files.replacement import Replacement
from dsm.system.files.spill import write_all
from dsm.system.processes import proc
from dsm.worker.arrays import layouts, paging
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.compat import numpy_allocator
from dsm.worker.files import npy
from dsm.worker.files.loading import ask_node, check_path
from dsm.worker.runtime.progress import ProgressBar

#: Maximum size of one write by a manager, and of one by the caller.
_PART_BYTES = 16 << 20
_BUFFER_BYTES = 1 << 20
#: In place of a node: the caller writes the stripe, or it stays a hole in the file.
_CALLER, _HOLE = -1, -2
#: Runs of touched stripes with at most this many between them share their questions.
_MAX_GAP_STRIPES = 8
#: Suffixes that make other programs expect something other than a .npy file.
_OTHER_FORMATS = (
    ".npz", ".zip", ".gz", ".bz2", ".xz", ".zst", ".csv", ".tsv", ".txt", ".json", ".mat", ".fits",
    ".pkl", ".pickle", ".pt", ".safetensors", ".png", ".tif", ".tiff",
)  # fmt: skip

Array = np.ndarray[Any, Any]
Ranges = list[tuple[int, int]]


class _SilentWriterError(Exception):
    """A node did not answer.  It may still write to the temporary file, which must therefore be discarded."""


def save(regions: RegionTable, path: str | os.PathLike[str], data: Any, release: Callable[[], None]) -> None:
    """Write an array to a .npy file; see `Node.save`."""
    path = check_path(path)
    if isinstance(data, str):
        raise UsageError(f"cannot save the string {data!r}. Pass an array, such as node.open({data!r})")
    if path.lower().endswith(_OTHER_FORMATS):
        warnings.warn(
            f"{path!r} will be a .npy file despite its suffix: node.save() does not write that format. Use "
            "the suffix .npy, or pass the array to a function for that format, such as np.savez()",
            RuntimeWarning,
            stacklevel=3,
        )
    with numpy_allocator.private():
        array = masks.unmasked_array(data, "save the array")
        dtypes.check_dtype(array.dtype)
        found = paging.region_of(array, regions) if array.nbytes else None
        if found and not array.flags.forc:
            if found[0].options.consistency == "bounded" and layouts.row_stride(found[0].options):
                paging.prefetch(array, regions, True)  # only the owner's copy is never stale
            found = None
        if found and found[0].options.consistency == "release":
            release()  # the nodes that save the pages need this node's writes
        try:
            try:
                _write_file(path, array, found)
            except _SilentWriterError:
                _write_file(path, array, None)
        except OSError as error:
            if error.errno is None:
                raise
            raise OSError(error.errno, error.strerror, path) from None


def _write_file(path: str, array: Array, found: tuple[Region, int] | None) -> None:
    header = npy.encode_header(array)
    items = array.view(np.dtype((np.void, array.itemsize))) if array.nbytes else np.empty(0, np.uint8)
    items = items.T if items.flags.fnc else items
    with closing(Replacement(path)) as file, closing(ProgressBar("saving", path, array.nbytes)) as bar:

        def write(part: Array, start: int) -> None:
            for piece in _pieces(part):
                write_all(file.fd, piece.data, len(header) + start)
                start += len(piece)
                bar.advance(len(piece))

        os.ftruncate(file.fd, len(header) + array.nbytes)
        if found is None:
            write(items, 0)
        else:
            flat = items.reshape(-1).view(np.uint8)
            for start, stop in _delegate(*found, len(flat), file, len(header), bar):
                for low in range(start, stop, _BUFFER_BYTES):
                    part = flat[low : min(low + _BUFFER_BYTES, stop)]
                    if found[0].options.consistency == "bounded":  # only the owner's copy is never stale
                        paging.prefetch(part, found[0]._table, True)
                    write(part, low)
        write_all(file.fd, memoryview(header), 0)
        file.commit()


def _pieces(array: Array) -> Iterator[Array]:
    """Yield the bytes of an array in C order, as small copies.  Copying raises the errors of lost pages."""
    if array.nbytes <= _BUFFER_BYTES or array.size == 1:
        yield array.flatten().view(np.uint8)
    elif len(array) == 1:
        yield from _pieces(array[0])
    else:
        step = max(1, _BUFFER_BYTES * len(array) // array.nbytes)
        for row in range(0, len(array), step):
            yield from _pieces(array[row : row + step])


def _delegate(
    region: Region, base: int, nbytes: int, file: Replacement, offset: int, bar: ProgressBar
) -> Ranges:
    """Let the nodes write the `nbytes` at `base` in a region; return the remaining ranges, relative to it."""
    token, host, path = os.urandom(16), proc.host_identity(), os.fsencode(file.path)
    write_all(file.fd, memoryview(files.TEMPORARY_PREFIX + token), 0)
    file.share()
    plan = _plan(region, base, base + nbytes)
    remaining = plan.pop(_CALLER, [])
    bar.advance(sum(stop - start for start, stop in plan.pop(_HOLE, [])))
    edges: dict[int, Ranges] = {}
    for node, parts in plan.items():
        plan[node], edges[node] = _whole_blocks(parts, offset - base)
    results: SimpleQueue[tuple[int, int, bool] | Exception] = SimpleQueue()
    ended = threading.Event()

    def drive(node: int) -> None:
        try:
            for start, stop in plan[node]:
                if ended.is_set():
                    return
                part = files.WriteStripes(
                    region.number, start, stop, path, token, offset + start - base, host
                )
                results.put((start, stop, ask_node(region._table, node, part).ok))
        except Exception as error:
            results.put(_SilentWriterError() if isinstance(error, PageTimeoutError) else error)

    try:
        for node in plan:
            try:
                threading.Thread(target=drive, args=(node,), name="dsm-save", daemon=True).start()
            except RuntimeError:  # atexit handlers cannot start threads
                drive(node)
        for _ in range(sum(map(len, plan.values()))):
            result = results.get()
            if isinstance(result, Exception):
                raise result
            start, stop, is_written = result
            if is_written:
                bar.advance(stop - start)
            else:
                remaining.append((start, stop))
    finally:
        ended.set()
    for start, stop, data in _ask_for_edges(region, edges):
        if data:
            write_all(file.fd, memoryview(data), offset + start - base)
            bar.advance(len(data))
        else:
            remaining.append((start, stop))
    return sorted((start - base, stop - base) for start, stop in remaining)


def _ask_for_edges(region: Region, edges: dict[int, Ranges]) -> Iterator[tuple[int, int, bytes]]:
    """Yield the start, stop and contents of each node's edges.  The contents are empty if the node fails."""
    for node, parts in edges.items():
        may_answer = node != _CALLER
        for start, stop in parts:
            question = files.ReadEdge(region.number, start, stop)
            try:
                data = ask_node(region._table, node, question).data if may_answer else b""
            except PageTimeoutError:
                data, may_answer = b"", False
            yield start, stop, data


def read_edge(region: Region, low: int, high: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield the `written_ranges` within one file block, each with its contents if a node can send them."""
    plan = _plan(region, low, high)
    plan.pop(_HOLE, None)
    return _ask_for_edges(region, plan)


def _whole_blocks(parts: Ranges, shift: int) -> tuple[Ranges, Ranges]:
    """Split ranges into writes of whole file blocks, and the rest.  Byte 0 is at `shift` in the file."""
    writes, edges = [], []
    for start, stop in parts:
        low = min(stop, start + -(start + shift) % FILE_BLOCK_BYTES)
        high = max(low, stop - (stop + shift) % FILE_BLOCK_BYTES)
        writes += [(at, min(at + _PART_BYTES, high)) for at in range(low, high, _PART_BYTES)]
        edges += [(start, low), (high, stop)]
    return writes, [(start, stop) for start, stop in edges if start < stop]


def written_ranges(region: Region, low: int, high: int) -> Ranges:
    """Return the parts (start, stop) of a range of bytes that may not be zero, without touching a page."""
    return sorted(part for node, parts in _plan(region, low, high).items() if node != _HOLE for part in parts)


def _plan(region: Region, low: int, high: int) -> dict[int, Ranges]:
    """Divide a range of a region's bytes into parts (start, stop), by the node that writes them."""
    if region._arena:  # nodes do not know packed regions
        return {_CALLER: [(low, high)]}
    size = max(files.STRIPE_BYTES, region.page_size)
    first, end = low // size, -(-high // size)
    plan: dict[int, Ranges] = defaultdict(list)

    def add(node: int, stripe: int, stop: int) -> None:
        parts, start = plan[node], max(low, stripe * size)
        if parts and parts[-1][1] == start:
            start = parts.pop()[0]
        parts.append((start, min(high, stop * size)))

    for begin, count in _touched(region, first, end):
        if first < begin:
            add(_HOLE, first, begin)
        for stripe, node in enumerate(_writers(region, begin, count).tolist(), begin):
            add(node, stripe, stripe + 1)
        first = begin + count
    if first < end:
        add(_HOLE, first, end)
    return plan


def _touched(region: Region, first: int, end: int) -> Ranges:
    """Return ascending runs (first, count) of stripes.  The other stripes up to `end` contain zeros."""
    attachment, asked = region._table._attachment, None
    while end - first > files.MAX_STRIPES and asked != (nodes := attachment.nodes()):
        with suppress(PageTimeoutError):
            if (runs := _ask_for_touched(region, first, end, nodes)) is not None:
                return runs
        asked = nodes  # ask again only if a node has joined or left meanwhile
    return [(first, end - first)]


def _ask_for_touched(region: Region, first: int, end: int, nodes: tuple[int, ...]) -> Ranges | None:
    """Combine the nodes' runs of touched stripes; return None if a node cannot list them."""
    found: Ranges = []
    for node in nodes:
        at = first
        while at < end:
            answer = ask_node(region._table, node, files.FindTouched(region.number, at, end, nodes))
            if not answer.ok or answer.end <= at:
                return None
            found += answer.touched
            at = answer.end
    runs: Ranges = []
    for start, count in sorted(found):
        stop = start + count
        if runs and start <= sum(runs[-1]) + _MAX_GAP_STRIPES:
            stop, start = max(stop, sum(runs[-1])), runs.pop()[0]
        runs.append((start, stop - start))
    return runs


def _writers(region: Region, first: int, count: int) -> Array:
    """Choose a node for each stripe.  The caller's node comes first, because it can reach the file."""
    attachment = region._table._attachment
    writers = np.full(count, _CALLER, np.int16)
    for node in sorted(attachment.nodes(), key=lambda each: each != attachment.node_id):
        for at in range(0, count, files.MAX_STRIPES):
            window = writers[at : at + files.MAX_STRIPES]
            unassigned = window == _CALLER
            if not unassigned.any():
                continue
            try:
                answer = ask_node(
                    region._table, node, files.FindStripes(region.number, first + at, len(window))
                )
            except PageTimeoutError:
                break
            stripes = np.frombuffer(answer.stripes, np.uint8)
            if len(stripes) == len(window):
                window[unassigned & (stripes == Stripe.HERE)] = node
                window[unassigned & (stripes == Stripe.ZEROS)] = _HOLE
    return writers
