"""The regions that this process has mapped: the public class `Region`, and `RegionTable`.

Each region is mapped only once, at the same address as in every other worker.  Arrays are views of this
memory.

This module uses no lock, because a signal handler can interrupt any step and map or close regions itself.
Instead, the thread that receives the manager's answers is the only one that maps regions, counts the `Lease`
objects that use them, and closes regions that might be opened again.  Any thread can close a region that has
been destroyed.
"""

import contextlib
import gc
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from pickle import PickleBuffer
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from dsm import _native
from dsm.base import dtypes, types
from dsm.base.parsers import is_on
from dsm.base.public import public
from dsm.base.settings import settings
from dsm.base.types import RegionOptions
from dsm.errors import (
    ClosedError,
    InternalError,
    LeaseExpiredError,
    LimitError,
    NodeLostError,
    NotPermittedError,
    Status,
    UnknownNameError,
    UsageError,
    WaitTimeoutError,
)
from dsm.profiling.frames import calling_line
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import mapped_leases
from dsm.worker.arrays import elements, layouts
from dsm.worker.arrays.mapping import map_region
from dsm.worker.arrays.readonly import ReadOnlyArray
from dsm.worker.arrays.views import ViewTracker
from dsm.worker.runtime import current, region_labels, threads
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.region_labels import LEASE_IS_OVER, label, lease_over
from dsm.worker.runtime.session import Descriptors, ManagerSession

#: How long after its timeout `RegionTable.open` still waits for the coordinator, which may be stopped.
_ANSWER_S = 1.0


@public
class Region:
    """A range of shared memory with the same address in every worker.  `Node.region` returns it.

    After the region is closed, accessing an old array raises `ClosedError`.  Its addresses stay reserved for
    as long as this object or such an array exists.
    """

    def __init__(self, table: RegionTable, info: types.RegionInfo, arena: Region | None = None) -> None:
        self._table = table
        #: The region that has the pages of a packed one.
        self._arena = arena
        self._info = info
        #: The request that a child sends to open the region after a fork.
        self._opening: control.OpenRegion | mapped_leases.OpenLease = control.OpenRegion(info.region)
        #: If the region is a lease, the number of `Lease` objects that use it.  The region is closed with the
        #: last of them.  Only the thread that receives the manager's answers changes this number.
        self._handles = 0
        self._writable = True
        #: If this process has copied values into the new region: a checksum of some of them.
        self._source_checksum: int | None = None
        #: True once this process has made a reference to an array in the region.
        self._was_sent = False
        #: True if the program takes the region's arrays for private ones; see `_pass_as_private`.
        self._seems_private = False
        #: If the region has been reused for another array: the line that created that one.
        self._reused_at = ""
        self._last_memory: Callable[[], np.ndarray[Any, Any] | None] = lambda: None

    def _memory(self) -> np.ndarray[Any, Any]:
        """Return the region's bytes.  This stays the same object for as long as a view of it exists."""
        if (memory := self._last_memory()) is None:
            memory = np.asarray(self)
            self._last_memory = weakref.ref(memory)
        return memory

    @property
    def number(self) -> int:
        """Number of the region, which is unique within the cluster."""
        return self._info.region

    @property
    def name(self) -> str | None:
        """Name of the region; None if it is anonymous."""
        return self._info.options.name

    @property
    def address(self) -> int:
        """Address of the region's first byte, which is the same in every worker."""
        return self._info.address

    @property
    def size(self) -> int:
        """Size in bytes that was requested when the region was created."""
        return self._info.options.nbytes

    @property
    def page_size(self) -> int:
        """Size of the region's pages in bytes.  A page always moves between nodes as a whole."""
        return self._info.options.page_size

    @property
    def options(self) -> RegionOptions:
        """The options that the region was created with."""
        return self._info.options

    @property
    def closed(self) -> bool:
        """Whether the region has been destroyed or the node has been closed."""
        return self._table.get(self.number) is not self

    @property
    def writable(self) -> bool:
        """Whether this process may write to the region; see `writer` in `Node.array`."""
        return self._writable

    def _note_reuse(self) -> None:
        """Let the dashboard show the region by the program's current line."""
        self._reused_at = calling_line()

    def _pass_as_private(self) -> None:
        """Keep other processes from changing the arrays: pools get copies, and forked children only read."""
        self._seems_private = True

    def _set_writable(self, writable: bool, accessed: bool = False) -> None:
        self._writable = writable
        with contextlib.suppress(FileNotFoundError):  # the region was closed in the meantime
            _native.region_refuse_stores(
                self.number, Status.OK if writable else Status.NOT_PERMITTED, accessed
            )

    @contextlib.contextmanager
    def _filling(self) -> Iterator[None]:
        """Let dsm store the initial contents, even if another process is the writer."""
        if self._writable:
            yield
            return
        try:
            self._set_writable(True)
            yield
        finally:
            self._set_writable(False, accessed=True)

    def _guard(self, array: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        """Return an array from `array_in` as a `ReadOnlyArray`, unless this process may write to it."""
        return array if self._writable else array.view(ReadOnlyArray)

    @property
    def __array_interface__(self) -> dict[str, Any]:
        """Lets numpy use the region as an array of bytes.  The array keeps this object alive."""
        elements.note_bytes(self.address, self.size, sys._getframe().f_back)
        data = self.address, not self._writable
        return {"version": 3, "shape": (self.size,), "typestr": "|u1", "data": data}

    @property
    def buffer(self) -> memoryview:
        """The region as a memoryview of bytes, which is read-only unless the region is `writable`."""
        elements.note_bytes(self.address, self.size, sys._getframe().f_back)
        everything: Any = np.asarray(self)
        return memoryview(everything)

    def array(
        self, shape: dtypes.ShapeLike, dtype: npt.DTypeLike = "f8", offset: int = 0, order: str = "C"
    ) -> np.ndarray[Any, Any]:
        """Return a part of the region as an array.

        Parameters
        ----------
        shape
            An integer or a tuple of integers.
        dtype
            Any dtype that has a fixed size and contains no Python objects.
        offset
            Offset in bytes from the start of the region.
        order
            ``"C"`` (row-major) or ``"F"`` (column-major).

        Returns
        -------
        numpy.ndarray
            An array that uses the region's memory, not a copy.

        Raises
        ------
        UsageError
            The array does not fit into the region.
        ClosedError
            The region was destroyed, or the node was closed.
        """
        self._check_open()
        return self._cut(np.asarray(self), shape, dtype, offset, order)

    def _cut(
        self,
        memory: np.ndarray[Any, Any],
        shape: dtypes.ShapeLike,
        dtype: npt.DTypeLike,
        offset: int,
        order: str,
    ) -> np.ndarray[Any, Any]:
        """Return a part of `memory` as an array.  `memory` contains the bytes of this region."""
        options = layouts.array_options(
            None, shape, dtype, consistency="sequential", page_size=4096, home=0, fill=0, order=order
        )
        is_integer = isinstance(offset, int) and not isinstance(offset, bool)
        if not is_integer or not 0 <= offset <= self.size - options.nbytes:
            raise UsageError(
                f"an array of {options.nbytes} bytes at offset {offset!r} does not fit into {self!r}. Use a "
                "smaller shape or offset"
            )
        return self._guard(_view(memory, options, offset))

    def whole_array(self) -> np.ndarray[Any, Any]:
        """Return the array that this region was created for."""
        if self.options.pickled:
            raise UsageError(f"region {self.name!r} holds a shared object. Use node.open({self.name!r})")
        if self.options.layout is None:
            raise UsageError(
                f"region {self.name!r} has no shape or dtype, because node.region() created it. "
                f"Use node.region({self.name!r}).array(shape, dtype)"
            )
        return self._guard(_view(np.asarray(self), self.options, 0))

    def _check_open(self) -> None:
        if self.closed:
            raise region_labels.ClosedError(
                f"{self!r} was destroyed, or its node was closed. Open or create it again"
            )

    @threads.finishes_elsewhere
    def destroy(self, *, force: bool = False) -> None:
        """Destroy the region for all workers.  Later accesses raise `ClosedError`.

        Parameters
        ----------
        force
            True to destroy the region even if another process is its `writer`.

        Raises
        ------
        NotPermittedError
            The region is read-only for this process, and `force` is false.
        """
        self._check_open()
        if not self._writable and not is_on(force):
            raise region_labels.store_refused(self.number, "destroy", "Destroy it there, or pass force=True")
        self._table.destroy(self.number)

    def __repr__(self) -> str:
        return f"<dsm.Region {self.name or self.number!r}: {self.size} bytes at {self.address:#x}>"

    def __reduce__(self) -> tuple[Any, ...]:
        self._check_open()
        return _open_region, (self._table._attachment.cluster, self.number)


class _ArrayBase(np.ndarray[Any, Any]):
    """The ``base`` of a shared array, with the same shape and dtype."""


def array_in(
    memory: Any, shape: tuple[int, ...], dtype: np.dtype[Any], offset: int, **layout: Any
) -> np.ndarray[Any, Any]:
    """Return an array for the program, as from `unnoted_array_in`, and note the width of its elements."""
    array = unnoted_array_in(memory, shape, dtype, offset, **layout)
    elements.note(array)
    return array


def unnoted_array_in(
    memory: Any, shape: tuple[int, ...], dtype: np.dtype[Any], offset: int, **layout: Any
) -> np.ndarray[Any, Any]:
    """Return an array backed by `memory`.  Like a new numpy array, it is the ``base`` of its own views.

    Libraries such as scipy.sparse copy an array that is much smaller than its base.  To find the base of a
    view, numpy follows the chain of bases until the type changes.  `_ArrayBase` ends this search for the
    array's views, and `PickleBuffer` ends it for the array itself.  `layout` passes ``order`` or ``strides``
    on to numpy.
    """
    buffer: Any = PickleBuffer(memory)
    return _ArrayBase(shape, dtype, buffer, offset, **layout).view(np.ndarray)


def _view(memory: np.ndarray[Any, Any], options: RegionOptions, offset: int) -> np.ndarray[Any, Any]:
    assert options.layout is not None
    shape, dtype = tuple(options.layout.shape), dtypes.decode_dtype(options.layout.dtype)
    if stride := layouts.row_stride(options):
        inner = layouts.c_strides(shape[1:], dtype.itemsize)
        return array_in(memory, shape, dtype, offset, strides=(stride, *inner))
    return array_in(memory, shape, dtype, offset, order=options.layout.order)


def _open_region(cluster: str, number: int) -> Region:
    region: Region = current.attach_to(cluster, "this region")._regions.reopen(number)
    return region


class _StaleAnswerError(Exception):
    """The manager answered an open request before it learned that this process had closed the region."""


class RegionTable:
    """The open regions of this process, by number."""

    def __init__(self, attachment: Attachment, acquire: Callable[[], None]) -> None:
        self._attachment, self._acquire = attachment, acquire
        #: The regions that have their own memory maps, and those in arenas.
        self._open: dict[int, Region] = {}
        self._packed: dict[int, Region] = {}
        self._numbers_by_name: dict[str, int] = {}
        #: Each is called with a region after `drop` has closed it, in any thread.
        self.on_drop: list[Callable[[Region], None]] = []
        self.views = ViewTracker(attachment, self.drop)

    @property
    def _session(self) -> ManagerSession:
        return self._attachment.session

    def get(self, number: int) -> Region | None:
        """Return the open region with that number, or None."""
        return self._open.get(number) or self._packed.get(number)

    def reused(self) -> dict[int, str]:
        """Return the regions that hold another array now, each with its line.  Any thread may call this."""
        return {
            it.number: it._reused_at for it in [*self._open.values(), *self._packed.values()] if it._reused_at
        }

    def create(self, requested: RegionOptions, ready: bool = True, address: int = 0) -> tuple[Region, bool]:
        """Create a region, or open the existing region with that name.

        Parameters
        ----------
        requested
            The region's options, including its name.
        ready
            False if other workers must not open the region until `mark_ready` has been called.
        address
            Where a new region must start; 0 for anywhere.

        Returns
        -------
        Region
            The region.
        bool
            True if the region was created, False if it already existed.
        """
        self._check_writer(requested.writer)
        if requested.name is None and requested.use == "array":
            requested = replace(requested, created_at=calling_line())
        if requested.consistency == "release":
            requested = replace(requested, keeps_homes=not settings.moves_homes)
        answers: list[control.Opened] = []

        def arrived(opened: control.Opened, received: Descriptors) -> None:
            answers.append(opened)
            self._arrived(opened, received)

        def undo(opened: control.Opened) -> control.DestroyRegion | None:
            is_useless = opened.created and (opened.is_unfilled or not ready or requested.name is None)
            return control.DestroyRegion(opened.region.region) if is_useless else None

        ask = partial(
            self._ask, control.CreateRegion(requested, ready, address), control.Opened, arrived, undo
        )
        try:
            opened: control.Opened | None = None
            try:
                opened = ask()
            except UsageError:
                self._check_listed(requested, ready)  # raises an error that shows the dtype and the fill
                raise
            except ClosedError:  # its creator was interrupted while filling it, so create it instead
                if answers or not ready:
                    raise
            except LimitError as error:
                if answers or type(error) is not LimitError:
                    raise
                gc.collect()  # reference cycles may hold stale views
                self._session.call(control.AwaitAddresses(requested.nbytes), control.Done)
            opened = opened or ask()
            return self._finish_creating(requested, opened, ready), opened.created
        except BaseException:
            for destroy in filter(None, map(undo, answers)):  # or other workers would wait for its contents
                self._session.post(destroy)
            raise

    def _finish_creating(self, requested: RegionOptions, opened: control.Opened, ready: bool) -> Region:
        if not opened.created:
            layouts.check_same(requested, opened.region.options, contents=ready)
        region = self._found(opened) if opened.created else self._current(self._found(opened))
        if opened.is_unfilled:
            pattern = region.options.fill or b"\0"
            region.buffer[:] = (pattern * -(-region.size // len(pattern)))[: region.size]
            self._attachment.raiser.check()
            if ready:
                self.mark_ready(region)
        return region

    def _check_writer(self, writer: int | None) -> None:
        size = self._attachment.job_size
        if writer is not None and size is not None and size <= writer != self._attachment.rank:
            raise UsageError(f"writer is {writer}, but the job has ranks 0 to {size - 1}. Pass one of them")

    def _restrict(self, region: Region, created: bool) -> None:
        """Make a newly mapped region read-only if another process is its writer.

        A child can have the same rank as its parent.  It may write only if it has `created` the region.
        """
        writer, attached = region.options.writer, self._attachment.attached
        if region._seems_private:  # this is a forked child of the serial part
            region_labels.note_writer(region.number, 0)
            region._set_writable(False)
        elif writer is not None:
            region_labels.note_writer(region.number, writer)
            region._set_writable(writer == attached.rank and (created or not attached.shares_rank))

    def mark_ready(self, region: Region) -> None:
        """Let other workers open a region that was created with ``ready=False``."""
        self._session.call(control.RegionReady(region.number, region._info.arena), control.Done)

    def listed(self) -> list[types.RegionInfo]:
        """Return descriptions of all named regions in the cluster."""
        found: list[types.RegionInfo] = []
        while True:
            after = found[-1].region if found else 0
            part, _ = self._session.call(control.ListRegions(after), control.RegionList)
            found += part.regions
            if not part.more:
                return found

    def _check_listed(self, requested: RegionOptions, ready: bool) -> None:
        for info in self.listed():
            if info.options.name == requested.name:
                layouts.check_same(requested, info.options, contents=ready)

    def open(self, key: str | int, timeout_s: float | None = 0.0) -> Region:
        """Open a region by name or number.  Wait up to `timeout_s` for a name to appear; None: no limit."""
        request, limit_s = control.OpenRegion(key, timeout_s), timeout_s + _ANSWER_S if timeout_s else None
        try:
            region = self._found(self._ask(request, control.Opened, self._arrived, timeout_s=limit_s))
            return self._current(region) if isinstance(key, str) else region
        except UnknownNameError, TimeoutError:
            if not timeout_s:
                raise
        raise WaitTimeoutError(
            f"cannot open {key!r}: it was not available within {timeout_s:g} s. Check the name and "
            "`dsm status`, or pass a longer timeout"
        )

    def _current(self, region: Region) -> Region:
        """Drop the stale copies that this node may have from helping to load a region."""
        options = region.options
        was_copied_from_file = isinstance(options.origin, types.FileOrigin) and not options.source
        if options.consistency == "release" and was_copied_from_file:
            self._acquire()
        return region

    def open_to_help(self, number: int) -> Region:
        """Open a region that its creator is still filling."""
        request = control.OpenRegion(number, is_helper=True)
        return self._found(self._ask(request, control.Opened, self._arrived))

    def reopen(self, number: int) -> Region:
        """Open the region that a reference names; raise `ClosedError` if it was destroyed."""
        try:
            return self.open(number)
        except UnknownNameError as error:
            raise region_labels.ClosedError(str(error)) from None

    def _ask[R: (control.Opened, mapped_leases.LeaseOpened)](
        self,
        request: Any,
        expect: type[R],
        arrived: Callable[[R, Descriptors], None],
        undo: Callable[[R], Any] | None = None,
        timeout_s: float | None = None,
    ) -> R:
        """Request a region from the manager.  `arrived` maps the region when the answer arrives."""
        while True:
            with contextlib.suppress(_StaleAnswerError):  # the manager now knows that the region was closed
                return self._session.call(request, expect, arrived=arrived, undo=undo, timeout_s=timeout_s)[0]

    def lease(
        self,
        request: mapped_leases.CreateLease | mapped_leases.OpenLease,
        opening: mapped_leases.OpenLease,
        lease: str,
        arrived: Callable[[mapped_leases.LeaseOpened], None],
        undo: mapped_leases.ReleaseLease | None = None,
    ) -> tuple[Region, mapped_leases.LeaseOpened]:
        """Create or open a lease.

        Parameters
        ----------
        request
            The request that creates or opens the lease.
        opening
            The request that a child sends to open the lease after a fork.
        lease
            The lease's id, for messages.
        arrived
            Called when the lease has been mapped, before the manager's next message is handled.
        undo
            A request that undoes `request` if this call is interrupted.
        """
        counted: list[Region] = []
        given_up = False

        def mapped(opened: mapped_leases.LeaseOpened, received: Descriptors) -> None:
            self._lease_arrived(lease, opened, received)
            region = self._open.get(opened.region.region)
            if region is not None:
                if opened.writable or isinstance(region._opening, control.OpenRegion):
                    region._opening = opening
                if not given_up:
                    region._handles += 1
                    counted.append(region)
            arrived(opened)

        def drop_handle() -> None:
            for region in counted:
                region._handles -= 1

        try:
            opened = self._ask(request, mapped_leases.LeaseOpened, mapped, lambda _: undo)
            return self._found(opened), opened
        except BaseException:
            given_up = True
            with contextlib.suppress(NodeLostError):
                self._session.in_turn(drop_handle)
            raise

    def remove_handle(self, number: int, closed: Callable[[], object]) -> None:
        """Record that a `Lease` object no longer uses a region.

        Soon after the last object is removed, this process closes the region.  The region can be opened
        again.
        """

        def drop_handle() -> None:
            region = self._open.get(number)
            if region is None:
                return
            region._handles -= 1
            if region._handles == 0:
                self.close(number)
                closed()

        self._session.in_turn(drop_handle)

    def create_for_lease(self, request: mapped_leases.CreateLease, lease: str) -> Region:
        """Create the region for a lease that no process can open yet.  `lease` is its id, for messages."""
        return self._found(
            self._ask(
                request,
                mapped_leases.LeaseOpened,
                partial(self._lease_arrived, lease),
                lambda opened: control.DestroyRegion(opened.region.region),
            )
        )

    def close(self, number: int) -> None:
        """Close a region that this process might open again later.

        Only the thread that receives the manager's answers may call this method.  This ensures that the
        region is not being opened at the same time.
        """
        self.drop(number)
        self._session.post(control.CloseRegion(number))

    def _found(self, opened: control.Opened | mapped_leases.LeaseOpened) -> Region:
        region = self.get(opened.region.region)
        if region is None:
            raise lease_over(opened.region.region) or ClosedError(
                f"{label(opened.region.region)} was destroyed while it was being opened. Try again"
            )
        return region

    def _arrived(self, opened: control.Opened | mapped_leases.LeaseOpened, received: Descriptors) -> None:
        """Open a region, after mapping it or its arena."""
        info = opened.region
        self.views.listen()
        if not isinstance(opened, control.Opened):
            self._map(info, received)
        elif opened.arena is None:
            self._map(info, received, opened.created)
        else:
            self._map(opened.arena, received)
            if info.region not in self._packed:
                region = Region(self, info, self._open[info.arena])
                self.views.add(region, info)
                region_labels.note_opened(info.region, info.options.name)
                region_labels.note_packed(info)
                self._packed[info.region] = region
        if info.options.name is not None:
            self._numbers_by_name[info.options.name] = info.region

    def _map(self, info: types.RegionInfo, received: Descriptors, created: bool = False) -> None:
        """Map a region.  If there are several answers for the same region, only the first has descriptors."""
        if info.region in self._open:
            if received:
                raise InternalError(f"the manager sent descriptors for {label(info.region)} twice")
            return
        first = bool(received) or received.cut
        if not first and region_labels.was_closed(info.region):
            raise _StaleAnswerError
        region = Region(self, info)
        self.views.add(region, info)
        region_labels.note_opened(info.region, info.options.name)
        if info.options.source:
            region_labels.note_source(info.region, os.fsdecode(info.options.source.path))
        try:
            self.views.check_addresses(info)
            map_region(info, received)
        except BaseException:
            if first:  # answers that are already in flight must be treated as stale
                region_labels.note_closed(info.region)
                self._session.post(control.CloseRegion(info.region))
            raise
        if self._attachment.sampler:
            self._attachment.sampler.add_region(info)
        self._restrict(region, created)
        self._open[info.region] = region

    def _lease_arrived(self, lease: str, opened: mapped_leases.LeaseOpened, received: Descriptors) -> None:
        """Map a lease's region and label it, so that any use after its end raises `LeaseExpiredError`."""
        try:
            self._arrived(opened, received)
        except ClosedError:  # the lease ended before it was mapped
            raise LeaseExpiredError(f"lease {lease} {LEASE_IS_OVER}") from None
        region_labels.note_lease(opened.region.region, lease)

    def destroy(self, number: int) -> None:
        """Destroy a region for all workers."""
        self._session.call(
            control.DestroyRegion(number), control.Done, arrived=lambda done, received: self.drop(number)
        )

    def destroy_named(self, name: str, force: bool = False) -> None:
        """Destroy the region with that name for all workers."""
        known = self._numbers_by_name.get(name)

        def ended(done: control.Done, received: Descriptors) -> None:
            if known is not None:
                self.drop(known)

        with contextlib.suppress(NotPermittedError):
            self._session.call(control.DestroyRegion(name, not force), control.Done, arrived=ended)
            return
        self.open(name).destroy()  # only this process knows whether it is the writer

    def drop(self, number: int) -> None:
        """Close a region in this process after it was destroyed.  The manager does not need to be told."""
        region = self.get(number)
        if region is None:
            return
        if region._arena is None:
            with contextlib.suppress(FileNotFoundError):  # another thread has already closed it
                _native.region_close(number)
        region_labels.note_closed(number)  # `_map` needs this before the table forgets the region
        (self._open if region._arena is None else self._packed).pop(number, None)
        if region.name is not None and self._numbers_by_name.get(region.name) == number:
            self._numbers_by_name.pop(region.name, None)
        if self._attachment.sampler:
            self._attachment.sampler.remove_region(number)
        for callback in self.on_drop:
            callback(region)

    def remap(self) -> None:
        """After a fork, map all of the parent's regions at the same addresses in the child."""
        for number, region in list(self._open.items()):
            try:
                is_lease = isinstance(region._opening, mapped_leases.OpenLease)
                expect: Any = mapped_leases.LeaseOpened if is_lease else control.Opened
                opened, received = self._session.call(region._opening, expect)
                map_region(opened.region, received)
            except ClosedError, UsageError:  # it was destroyed, so its arrays must raise ClosedError
                self.drop(number)
            else:
                region._info = opened.region
                self._restrict(region, created=False)
        self.views.inherit(is_child=True)

    def abandon(self) -> None:
        """Close and forget all regions after `remap` has failed, including those that it did not reach."""
        for number in self._open:
            _native.region_close(number)
        self.clear()

    def clear(self) -> None:
        """Forget all regions, which the shim has already closed."""
        for number in (*self._open, *self._packed):
            region_labels.forget_lease(number)
            region_labels.note_closed(number)
        for table in (self._open, self._packed, self._numbers_by_name):
            table.clear()
