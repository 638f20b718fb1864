"""Implements `Node.share`: lays out an object in one region, and rebuilds it from there.

The region starts with the contents of the object's arrays.  Two pickles follow on a new page: the place of
each array, and the object itself.  The last 8 bytes are the offset of that page.  To managers and
checkpoints, all of this is raw memory.
"""

import contextlib
import io
import pickle
import warnings
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
from msgspec.structs import replace

from dsm._native import lib
from dsm.base.limits import MIN_PAGE_BYTES
from dsm.base.types import PickledObject, RegionOptions
from dsm.errors import DSMError, UsageError
from dsm.protocol.wire.races import ObjectMembers
from dsm.worker.arrays import data_frames, elements, layouts
from dsm.worker.arrays.paging import byte_bounds  # type: ignore[attr-defined]
from dsm.worker.arrays.pickling import PROTOCOL, Array, ArrayPickler, ArrayUnpickler, bytes_at
from dsm.worker.arrays.regions import Region, unnoted_array_in
from dsm.worker.compat import numpy_allocator

#: Alignment of arrays that are smaller than a page.  The others start on a new page.
_CACHE_LINE_BYTES = 64
_TRAILER_BYTES = 8

#: Returns all the objects inside a rebuilt one.
_Members = Callable[[], Iterable[object]]
#: Offset, shape, strides and dtype of an array, and whether it is writable.
_Place = tuple[int, tuple[int, ...], tuple[int, ...], np.dtype[Any], bool]


class PackedObject:
    """An object that is ready to be copied into a region with `options`."""

    def __init__(self, obj: object, options: RegionOptions) -> None:
        kind, file = type(obj).__qualname__, io.BytesIO()
        self._pickler = ArrayPickler(file)
        try:
            with numpy_allocator.private():
                self._pickler.dump(obj)
        except DSMError, MemoryError:
            raise
        except Exception as error:
            raise UsageError(
                f"cannot share {options.name!r}: this {kind} cannot be pickled ({error}). Remove that part, "
                "or define its class or function at the top level of a module"
            ) from error
        self._page_size = options.page_size
        #: Each offset in the region, and the array whose items go there in C order.
        self._contents: list[tuple[int, Array]] = []
        self._end = 0
        arrays = self._pickler.arrays
        places = dict(self._place(arrays))
        self._end += -self._end % self._page_size
        table = pickle.dumps([places[index] for index in range(len(arrays))], PROTOCOL)
        trailer = self._end.to_bytes(_TRAILER_BYTES, "little")
        self._append(np.frombuffer(b"".join((table, file.getbuffer(), trailer)), np.uint8))
        layouts.check_options(options.consistency, options.home, self._end)
        self.options = replace(options, nbytes=self._end, pickled=PickledObject(kind, _signature(arrays)))

    @property
    def sources(self) -> list[Array]:
        """The arrays that `write` copies."""
        return [array for _, array in self._contents]

    def _place(self, arrays: list[Array]) -> Iterator[tuple[int, _Place]]:
        """Allocate room for the arrays; yield the index and place of each."""
        for low, high, members in _overlapping(arrays):
            array = arrays[members[0]]
            if len(members) == 1 and (array.nbytes < high - low or low == high):  # leave out the gaps
                strides = layouts.c_strides(array.shape, array.itemsize)
                yield members[0], (self._append(array), array.shape, strides, array.dtype, True)
                continue
            # Views of one base keep their distances and their alignment.
            skew = low % max(arrays[index].dtype.alignment for index in members)
            shift = self._append(bytes_at(low, high - low), skew) - low
            for index in members:
                array = arrays[index]
                offset = array.ctypes.data + shift
                yield index, (offset, array.shape, array.strides, array.dtype, not _repeats_items(array))

    def _append(self, array: Array, skew: int = 0) -> int:
        alignment = self._page_size if array.nbytes >= self._page_size else _CACHE_LINE_BYTES
        offset = self._end + -self._end % alignment + skew
        self._contents.append((offset, array))
        self._end = offset + array.nbytes
        return offset

    def write(self, region: Region) -> None:
        """Copy the object into a new region, and check that it can be rebuilt around that memory."""
        memory = np.asarray(region)
        for offset, array in self._contents:
            unnoted_array_in(memory, array.shape, array.dtype, offset)[...] = array
        _obj, bases = _load(region)[::2]  # without the members, only the object keeps arrays alive
        copied = sum(nbytes for base, nbytes in bases if base() is None) + self._pickler.opaque_bytes
        if copied > MIN_PAGE_BYTES:  # small state, such as a random generator's, is often pickled as an array
            warnings.warn(
                f"{copied} bytes of the arrays in {region.name!r} are not shared: their classes copy them "
                "when they are pickled or unpickled. Each worker needs memory for its own copy, and may only "
                "read it. To avoid that, share those arrays separately",
                RuntimeWarning,
                stacklevel=5,
            )


def _overlapping(arrays: list[Array]) -> list[tuple[int, int, list[int]]]:
    """Group arrays whose address ranges overlap; return each group's range and indices, in pickling order."""
    bounds = [(byte_bounds(array) if array.nbytes else (0, 0), index) for index, array in enumerate(arrays)]
    groups: list[tuple[int, int, list[int]]] = []
    for (low, high), index in sorted(bounds):
        start, end, members = groups.pop() if groups and low < groups[-1][1] else (low, high, [])
        members.append(index)
        groups.append((start, max(end, high), members))
    return sorted(groups, key=lambda group: min(group[2]))


def _repeats_items(array: Array) -> bool:
    """True for a broadcast or sliding window, in which one store would change several items."""
    low, high = byte_bounds(array)
    axes = [abs(stride) for stride, size in zip(array.strides, array.shape, strict=True) if size > 1]
    return array.nbytes > high - low or 0 in axes or len(set(axes)) < len(axes)


def _signature(arrays: list[Array]) -> int:
    """Sum up the shapes and dtypes in any order, because the order of a set differs between processes."""
    texts = (f"{it.shape}{it.dtype if it.dtype.kind == 'V' else it.dtype.str}" for it in arrays)
    return sum(zlib.crc32(text.encode()) for text in texts) % 2**32


def rebuild(region: Region, watch: Callable[[Any, Iterable[object]], None]) -> Any:
    """Return a new object whose arrays use the region's memory.  `watch` gets it, and the objects in it."""
    obj, members, _ = _load(region)
    watch(obj, members())
    if lib.dsm_worker_checks_races():
        from dsm.worker.arrays.members import find_members  # other jobs start faster without it

        # The search runs the program's methods.  If one fails, the report names bytes instead.
        with contextlib.suppress(Exception):
            arrays = find_members(obj, region.address, region.address + region._info.size)
            region._table._attachment.session.post(ObjectMembers(region._info, arrays))
    return obj


def _load(region: Region) -> tuple[Any, _Members, list[tuple[weakref.ref[Any], int]]]:
    """Return the object, its members, and the base and size of each of the region's arrays."""
    memory = np.asarray(region)
    start = int.from_bytes(memory[-_TRAILER_BYTES:].tobytes(), "little")
    file = io.BytesIO(memory[start:].tobytes())
    region._table._attachment.raiser.check()
    try:
        with numpy_allocator.private():
            arrays = [_array_at(memory, place) for place in pickle.load(file)]
            bases = [(weakref.ref(array.base), array.nbytes) for array in arrays]
            obj, members = _unpickle(file, arrays, region)
    except DSMError, MemoryError:
        raise
    except Exception as error:
        raise UsageError(
            f"cannot rebuild {region.name!r}: unpickling raised {error!r}. Check that this process can "
            "import the object's classes, in the versions that shared it"
        ) from error
    return obj, members, bases


def _unpickle(file: io.BytesIO, arrays: list[Array], region: Region) -> tuple[Any, _Members]:
    unpickler = ArrayUnpickler(file, list(map(region._guard, arrays)))
    obj = unpickler.load()
    for array in arrays:
        elements.note(array, unpickler.storage_widths.get(id(array)))
    if region.writable:
        data_frames.prepare(unpickler.objects)
    return obj, unpickler.objects


def _array_at(memory: Array, place: _Place) -> Array:
    offset, shape, strides, dtype, is_writable = place
    array = unnoted_array_in(memory, shape, dtype, offset, strides=strides)
    if not is_writable:
        array.flags.writeable = False
    return array
