"""Gives out shared memory for results, and takes it back with their last view.

Each result has a region of its own.  Touching new shared memory is slow, and a page that changes its writer
is slower still.  So an idle region waits for a result of about the same size that the ranks divide alike.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Concatenate

import numpy as np
from numpy.lib.array_utils import byte_bounds

import dsm
from dsm.errors import DSMError, LimitError
from dsm.numpy import job
from dsm.numpy.job import Array
from dsm.worker.arrays.regions import Region
from dsm.worker.arrays.selection import address_of

#: With fewer elements, numpy finishes most calls in the half millisecond that a divided one costs.
threshold = 2**19

_PAGE_ITEMS = 512
#: A result may leave this share of a region unused.  Its rows then lie that much beside their ranks' pages.
_SLACK = 1 / 16
#: A new region is larger by this share, so that it also fits a result with a few more rows or columns.
_HEADROOM = 1 / 64
#: Seconds after which an idle region is destroyed.
_IDLE_S = 3.0
#: Idle regions stay only while all regions together take less than this share of the nodes' limits.
_ROOMY = 0.5
#: And less than this many times the most that has been in use at once.
_SURPLUS = 1.25
_ALIGNMENT = 64


@functools.lru_cache(1)
def _capacity(node: dsm.Node) -> tuple[int, float]:
    """Return the number of nodes and their total limit.  Asking the manager each time would be slow."""
    count = len(node.nodes)
    return count, node.statistics().memory_limit * count or math.inf


def weight(array: Array) -> int:
    """Return the number of elements or, for a shared view such as a column, of those on its pages."""
    size: int = array.size
    if size >= threshold or size * _PAGE_ITEMS < threshold or array.flags.forc or not job.region_of(array):
        return size
    if _capacity(job.node())[0] == 1:  # no page would move
        return size
    span = sum(abs(stride) * (length - 1) for length, stride in zip(array.shape, array.strides, strict=True))
    return max(size, min(size * _PAGE_ITEMS, span // 8))


def large_shape(shape: Any) -> tuple[int, ...]:
    """Return an argument as a tuple of lengths.  Decline unless it is the shape of a large array."""
    lengths = tuple(np.atleast_1d(shape).tolist())
    job.require(all(type(it) is int and it > 0 for it in lengths) and math.prod(lengths) >= max(2, threshold))
    return lengths


def is_large(array: Array) -> bool:
    """Return whether calls on an array are worth dividing."""
    return weight(array) >= threshold and array.size > 1 and not array.dtype.hasobject


def zeros_for(array: Array) -> Array:
    """Return a stand-in on which numpy can try a call: zeros in the same order, and at most two per axis."""
    return np.zeros_like(array, shape=[min(it, 2) for it in array.shape])


def axes_by_stride(array: Array) -> list[int]:
    """Return the axes, with the outermost in memory first."""
    return sorted(range(array.ndim), key=lambda axis: -abs(array.strides[axis]))


def spread_axis(array: Array) -> int:
    """Return the axis along which an array's pages are spread over the ranks."""
    axes = axes_by_stride(array)
    return outermost(array.shape, [axis for axis in axes if array.strides[axis]] or axes)


def outermost(shape: Sequence[int], axes: Sequence[int]) -> int:
    """Return the first of `axes` that the ranks can divide about evenly, or else the longest."""
    ranks = job.node().size
    even = (it for it in axes if shape[it] >= 4 * ranks or (shape[it] > 1 and not shape[it] % ranks))
    return next(even, max(axes, key=shape.__getitem__))


def even_bounds(length: int) -> list[int]:
    """Return where each rank's part of a length begins, followed by the length."""
    ranks = job.node().size
    return [length * rank // ranks for rank in range(ranks + 1)]


def bounds(array: Array, axis: int) -> list[int]:
    """Like `even_bounds`, but give each rank the rows on its own pages, even if the view has few of them."""
    region, length, stride = job.region_of(array), array.shape[axis], array.strides[axis]
    pooled = region and _pool.regions.get(region)
    if not pooled or pooled.repeats > 1 or stride <= 0 or axis != spread_axis(array):
        return even_bounds(length)
    offset = address_of(array) - pooled.extent.start
    edges = (round((edge - offset) / stride) for edge in even_bounds(len(pooled.extent))[1:-1])
    return [0, *(min(max(edge, 0), length) for edge in edges), length]


@dataclasses.dataclass
class _Pooled:
    region: Region
    #: The width of the elements, and how often the ranks' parts alternate.
    width: int
    repeats: int
    #: The addresses of the latest array.  Unlike the region's size, they do not depend on timing.
    extent: range = range(0)
    is_inherited: bool = False
    #: The bytes that the program has; None once the pool has found them freed.
    user: weakref.ref[Any] | None = None
    idle_since: float = 0.0

    def fits(self, nbytes: int) -> bool:
        return 0 <= self.region.size - nbytes <= nbytes * _SLACK

    @property
    def is_reusable(self) -> bool:
        """False if another process may still have a view, which must not show another array."""
        return bool(self.width) and not (self.is_inherited or self.region._was_sent or self.region.closed)


def _locked[**P, R](method: Callable[Concatenate[_Pool, P], R]) -> Callable[Concatenate[_Pool, P], R]:
    """Hold the pool's lock.  In Python 3.14, Ctrl-C at the start of a `with` block would leave it held."""

    def locked(pool: _Pool, /, *args: P.args, **options: P.kwargs) -> R:
        try:
            pool.lock.acquire()
            return method(pool, *args, **options)
        finally:
            try:  # noqa: SIM105, a context manager could be interrupted too
                pool.lock.release()
            except RuntimeError:  # Ctrl-C ended the wait for the lock
                pass

    return locked


class _Pool:
    """A region stays in `regions` until it is destroyed, so Ctrl-C cannot lose it between two states."""

    def __init__(self) -> None:
        self.regions: dict[Region, _Pooled] = {}
        self.lock = threading.RLock()
        self._is_watched = False
        self._peak = 0

    @_locked
    def take(self, nbytes: int, width: int, repeats: int) -> tuple[Array, bool]:
        """Return the bytes of a region, and whether it is new."""
        self._collect()
        claim = set[None]()  # keeps the region from a nested call, and expires if this one is interrupted
        fits = (
            pooled
            for pooled in reversed(self._idle())
            if (pooled.width, pooled.repeats) == (width, repeats) and pooled.fits(nbytes) and not pooled.user
        )
        if pooled := next(fits, None):
            pooled.user = weakref.ref(claim)
            pooled.region._note_reuse()
        self._make_room(0 if pooled else nbytes)
        return self.lend(pooled or _Pooled(self._create(nbytes), width, repeats)), not pooled

    @_locked
    def lend(self, pooled: _Pooled) -> Array:
        """Return a region's bytes.  The region is idle once they and all their views are gone."""
        pooled.region._pass_as_private()
        memory = pooled.region._memory()
        pooled.user = weakref.ref(memory)
        self.regions[pooled.region] = pooled
        if not self._is_watched:
            threading.Thread(target=self._watch, name="dsm-arrays", daemon=True).start()
            self._is_watched = True  # last, because a second thread does less harm than none
        return memory

    def _create(self, nbytes: int) -> Region:
        try:
            return job.node().region(None, nbytes + int(nbytes * _HEADROOM))
        except LimitError as error:
            raise MemoryError(f"cannot allocate an array of {nbytes} bytes: {error}") from None

    def _idle(self) -> list[_Pooled]:
        """Return the idle regions, with the oldest first."""
        return sorted((it for it in list(self.regions.values()) if not it.user), key=lambda it: it.idle_since)

    def _collect(self) -> None:
        for pooled in list(self.regions.values()):
            if pooled.user and pooled.user() is None:
                pooled.user, pooled.idle_since = None, time.monotonic()
            if not pooled.user and not pooled.is_reusable:
                self._destroy(pooled)

    def _make_room(self, nbytes: int) -> None:
        used = nbytes + sum(it.region.size for it in list(self.regions.values()) if it.user)
        self._peak = max(self._peak, used)
        while idle := self._idle():
            room = min(_ROOMY * _capacity(job.node())[1], _SURPLUS * self._peak) - used
            if sum(pooled.region.size for pooled in idle) <= room:
                return
            self._destroy(idle[0])

    def _destroy(self, pooled: _Pooled) -> None:
        pooled.width = 0  # it is no longer reusable, so `_collect` finishes an interrupted call
        with contextlib.suppress(DSMError):  # the job has ended, or the program has destroyed the array
            pooled.region.destroy()
        self.regions.pop(pooled.region, None)

    def _watch(self) -> None:
        while True:
            time.sleep(_IDLE_S / 4)
            with self.lock:
                self._collect()
                while (idle := self._idle()) and idle[0].idle_since < time.monotonic() - _IDLE_S:
                    self._destroy(idle[0])
                if not self.regions:
                    self._is_watched = False
                    return

    @_locked
    def after_fork(self) -> None:
        """Note that a new child has views of all arrays."""
        self._collect()
        for pooled in list(self.regions.values()):
            pooled.is_inherited |= bool(pooled.user)


_pool = _Pool()
os.register_at_fork(after_in_parent=lambda: _pool.after_fork(), after_in_child=lambda: _Pool.__init__(_pool))


def strides_of(shape: Sequence[int], itemsize: int, order: Sequence[int]) -> tuple[int, ...]:
    """Return the strides of a new array.  `order` lists the axes, with the outermost first."""
    strides = [0] * len(shape)
    for axis in reversed(order):
        strides[axis], itemsize = itemsize, itemsize * shape[axis]
    return tuple(strides)


def is_only_view(array: Any) -> bool:
    """Return whether this is a writable array from `allocate`, and no other one can reach its memory."""
    region = job.region_of(array) if isinstance(array, np.ndarray) else None
    pooled = _pool.regions.get(region) if region else None
    if not (pooled and pooled.is_reusable and len(pooled.extent) == array.nbytes and array.flags.writeable):
        return False
    while job.base_of(array) is not region:
        if sys.getrefcount(job.base_of(array)) > 2:  # one is the argument
            return False
        array = job.base_of(array)
    return True


def allocate(
    shape: Sequence[int], dtype: np.dtype[Any], order: Sequence[int] = (), along: int | None = None
) -> tuple[Array, bool]:
    """Return an array for a result, and whether it has only zeros.

    `order` lists the axes, with the outermost first.  The ranks will divide the axis `along`.
    """
    order = list(order or range(len(shape)))
    strides, nbytes = strides_of(shape, dtype.itemsize, order), math.prod(shape) * dtype.itemsize
    job.require(nbytes and not dtype.hasobject)
    along = outermost(shape, order) if along is None else along
    repeats = math.prod(shape[axis] for axis in order[: order.index(along)])
    memory, is_new = _pool.take(nbytes, math.gcd(dtype.itemsize, 8), repeats)
    offset = (len(memory) - nbytes) // 2 // _ALIGNMENT * _ALIGNMENT
    region: Any = memory.base
    _pool.regions[region].extent = range(region.address + offset, region.address + offset + nbytes)
    return job.view(region, offset, tuple(shape), strides, dtype), is_new


def own(array: Array) -> Array:
    """Return a view of an array from `Node`, whose region ends with this view's last descendant."""
    region = job.region_of(array)
    assert region
    memory = _pool.lend(_Pooled(region, 0, 0, range(*byte_bounds(array))))
    result = job.view(region, address_of(array) - region.address, array.shape, array.strides, array.dtype)
    del memory
    return result
