"""`Node`, the central class of the public API.

This module documents the methods of `Node`; other modules in this package implement them.
`dsm.worker.attach` creates the `Node` object of a process.
"""

from __future__ import annotations

import functools
import os
import uuid
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ContextDecorator, ExitStack, suppress
from typing import TYPE_CHECKING, Any, SupportsIndex, cast

import numpy as np
import numpy.typing as npt

from dsm._native import lib
from dsm.base import arguments, dtypes, masks
from dsm.base.parsers import is_on, spelled
from dsm.base.public import public
from dsm.base.types import CONDITION_LOCK, CONSISTENCIES, MAX_UNITS, NUMPY_HEAP, PLACEMENTS, RegionOptions
from dsm.base.units import Duration
from dsm.errors import DSMError, UsageError
from dsm.protocol.wire import control
from dsm.worker.arrays import layouts, paging
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.compat import numpy_allocator
from dsm.worker.compat.cleanup import always_runs
from dsm.worker.group import BARRIER_AFTER_CHANGE, Group
from dsm.worker.loops.rank import Rank
from dsm.worker.names import SerialNames, check_same_sources, optional_name
from dsm.worker.parallel import ParallelCalls
from dsm.worker.runtime import current
from dsm.worker.runtime.attachment import HOW_TO_START, Attachment
from dsm.worker.runtime.current import default_consistency
from dsm.worker.runtime.deferred import DeferredMethod, DeferredModule
from dsm.worker.runtime.races import report_races
from dsm.worker.runtime.threads import finishes_elsewhere
from dsm.worker.runtime.timer import Timed
from dsm.worker.synchronization import Atomic, Condition, Event, Lock, RWLock, Semaphore
from dsm.worker.synchronization.barriers import Barrier, Barriers
from dsm.worker.synchronization.locks import HeldLocks
from dsm.worker.synchronization.objects import acquire_memory, release_memory
from dsm.worker.synchronization.table import ObjectTable, OpenObject

_USE_SHARE = ". node.share() accepts masked arrays, sparse matrices, tables and other objects"

#: The methods that `Node` inherits from `node_services.StoreCalls`.
_STORE_METHODS = (
    "compare_exchange", "drop", "fetch_add", "get", "load_object", "names", "need", "new_object",
    "open_object", "pack_object", "pages", "pool", "publish", "put", "register_type", "transact",
    "transaction", "types", "unregister_type", "want", "wrap_object", "_after_releases", "_blocking_store",
    "_local_copies", "_object_session", "_public_future", "_run_after", "_run_blocking", "_run_steps",
    "_transfer", "_transfer_steps",
)  # fmt: skip

if TYPE_CHECKING:
    from dsm.services.store.session import StoreClient
    from dsm.services.worker import node_services
    from dsm.services.worker.heaps import heap as heap_module
    from dsm.services.worker.heaps import numpy_memory as numpy_heap
    from dsm.services.worker.leases import lease as lease_module
    from dsm.services.worker.node_services import StoreCalls
    from dsm.services.worker.store.object_heaps import ObjectHeaps
    from dsm.worker import statistics as statistics_module
    from dsm.worker import unshared
    from dsm.worker.arrays import info as array_info
    from dsm.worker.arrays import page_table, pickling, rows, sharing
    from dsm.worker.collectives import groups, operations
    from dsm.worker.files import loading, npy, reading, saving, writing
else:
    array_info = DeferredModule("dsm.worker.arrays.info")
    node_services = DeferredModule("dsm.services.worker.node_services")
    heap_module = DeferredModule("dsm.services.worker.heaps.heap")
    lease_module = DeferredModule("dsm.services.worker.leases.lease")
    loading = DeferredModule("dsm.worker.files.loading")
    npy = DeferredModule("dsm.worker.files.npy")
    numpy_heap = DeferredModule("dsm.services.worker.heaps.numpy_memory")
    groups = DeferredModule("dsm.worker.collectives.groups")
    operations = DeferredModule("dsm.worker.collectives.operations")
    page_table = DeferredModule("dsm.worker.arrays.page_table")
    pickling = DeferredModule("dsm.worker.arrays.pickling")
    reading = DeferredModule("dsm.worker.files.reading")
    rows = DeferredModule("dsm.worker.arrays.rows")
    saving = DeferredModule("dsm.worker.files.saving")
    sharing = DeferredModule("dsm.worker.arrays.sharing")
    unshared = DeferredModule("dsm.worker.unshared")
    writing = DeferredModule("dsm.worker.files.writing")
    statistics_module = DeferredModule("dsm.worker.statistics")
    StoreCalls = type(
        "StoreCalls", (), {name: DeferredMethod(node_services, "StoreCalls") for name in _STORE_METHODS}
    )


_CHOICES = {"consistency": CONSISTENCIES, "home": PLACEMENTS, "align": ("rows",)}


def _choices(**given: object) -> dict[str, Any]:
    """Return the named choices of a new region in their standard spelling."""
    return {name: spelled(value, _CHOICES[name]) for name, value in given.items()}


class _ProfileSection(ContextDecorator):
    """The result of `Node.profile`.  It has no state, so a program may enter it any number of times."""

    def __init__(self, count: Callable[[int], None]) -> None:
        self._count = count

    def __enter__(self) -> None:
        self._count(1)

    @always_runs
    def __exit__(self, *_: object) -> None:
        self._count(-1)


@public
class Node(StoreCalls, ParallelCalls, Group):
    """This process's connection to its node.  `dsm.start` or `dsm.attach` creates it.

    Call `close` to close it, or use it in a ``with`` statement.  If you send it to another process, that
    process receives its own `Node` in the same cluster.

    A node is also the `Group` of all ranks, and has that class's methods, such as `part` and `allreduce`.

    Arrays are normal `numpy.ndarray` objects whose memory is shared by all workers in the cluster.  If an
    access to an array fails, the thread gets `ClosedError`, `NodeLostError`, `PageLostError` or
    `PageTimeoutError` at its next function call or loop iteration.
    """

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._regions = RegionTable(attachment, self.acquire)
        self._pins = paging.PinTable(self._regions)
        self._objects = ObjectTable(attachment)
        self._barriers = Barriers(self._objects, attachment)
        self._held = HeldLocks()
        self._names = SerialNames(self._regions, self._objects)
        self._step = 0
        #: Created when this process first opens a shared object.
        self._unshared: unshared.UnsharedParts | None = None
        #: `dsm.attach` sets this if the job has checkpoints.
        self._on_step: Callable[[int], None] | None = None
        #: Each gets one entry on first use.  `setdefault` picks one if threads or signal handlers race.
        self._created: dict[str, node_services.NodeServices] = {}
        self._joined: dict[str, groups.Groups] = {}

    def _groups(self) -> groups.Groups:
        return self._joined.get("groups") or self._joined.setdefault(
            "groups", groups.Groups(self._attachment, self._objects, self._barriers)
        )

    def _collectives(self) -> operations.Collectives:
        if self._is_serial:
            self._check_parallel("a collective operation")
        return (self._joined.get("groups") or self._groups()).job

    def _as_rank(self) -> Rank:
        def check_objects() -> None:
            if self._unshared:
                self._unshared.check_if_due()

        return Rank(
            self, self._groups(), self, self._attachment, self._regions, self._objects, self._held,
            check_objects, lambda: self._is_serial,
        )  # fmt: skip

    @property
    def _has_serial_names(self) -> bool:
        """Whether `dsm.worker.names` applies.  A forked child opens names, like a rank."""
        return self._is_serial and not self._attachment.is_guest

    def _check_new(self, name: str | None, what: str) -> None:
        if self._has_serial_names:
            self._names.check_region(name, what, self._on_step is not None, stacklevel=4)

    def _lock_name(self, name: str | None) -> Any:
        return self._names.invent_for_lock() if name is None and self._has_serial_names else name

    def _stateful(self, kind: str, name: Any, value: int = 0, bounded: bool = False) -> OpenObject:
        get = self._names.create_object if self._has_serial_names else self._objects.get
        return get(kind, name, value, bounded)

    @property
    def _atomic(self) -> Callable[..., Atomic]:  # type: ignore[override]
        return self.atomic

    @property
    def _services(self) -> node_services.NodeServices:
        if not self._created:
            new = node_services.NodeServices(
                self._attachment, self._regions, self._pins, self.acquire, self.release
            )
            if self._created.setdefault("services", new) is new and self.closed:
                new.close_store()
        return self._created["services"]

    @property
    def _used_services(self) -> node_services.NodeServices | None:
        return self._created.get("services")

    @property
    def _store(self) -> StoreClient:  # type: ignore[override]
        return self._services.store

    @property
    def _object_heaps(self) -> ObjectHeaps:  # type: ignore[override]
        return self._services.object_heaps

    # -- this process in its job and cluster -------------------------------------------------------------

    @property
    def rank(self) -> int:
        """Number of this worker in its job, starting at 0.

        `dsm run` or DSM_RANK sets the rank.  Otherwise, workers are numbered in the order in which they
        attach.
        """
        return self._attachment.rank

    @property
    def size(self) -> int:
        """Number of workers in the job.

        `dsm run` or DSM_SIZE sets the size.  Otherwise, the size is 1 if no other worker was attached when
        this one attached.  On a private node, the size in a child process is the number of workers that were
        attached when the child attached.

        Raises
        ------
        UsageError
            Other workers were already attached to the cluster, and dsm cannot tell which of them belong to
            this job.
        """
        size = self._attachment.size
        if size is None:
            raise UsageError(
                "the size of this job is unknown: other workers are attached to the cluster, and dsm cannot "
                f"tell which of them belong to this job. {HOW_TO_START}"
            )
        return size

    @property
    def node_id(self) -> int:
        """Number of this node in the cluster."""
        return self._attachment.node_id

    @property
    def alive(self) -> tuple[int, ...]:
        """Ranks of the job that have not died, in ascending order.

        A rank dies when its process is killed, ends with an uncaught exception, or loses its node.  Ranks
        that have yet to attach or have finished normally are listed.  Each access asks the cluster, so two
        ranks can get different answers; use `survivors` to divide work.

        Raises
        ------
        UsageError
            The `size` of the job is unknown.
        """
        dead = self._attachment.dead_ranks()
        return tuple(rank for rank in range(self.size) if rank not in dead)

    @property
    def survivors(self) -> tuple[int, ...]:
        """Ranks that took part in this process's last barrier of all ranks; before the first, all ranks.

        All ranks that leave one round of a barrier get the same tuple.  It can shrink only with replicas.

        Raises
        ------
        UsageError
            The `size` of the job is unknown.
        """
        return self._barriers.last_survivors or tuple(range(self.size))

    @property
    def nodes(self) -> tuple[int, ...]:
        """Numbers of the live nodes."""
        return self._attachment.nodes()

    @property
    def cluster(self) -> str:
        """Unique id of the cluster."""
        return self._attachment.cluster

    @property
    def step(self) -> int:
        """The step that the program runs next: 0 at first, or the saved step after ``dsm run --resume``.

        Assign it between steps, with the same number on every rank.  With ``dsm run --checkpoint``, the
        assignment is a barrier of all ranks, at which a checkpoint is saved if one is due.  If saving fails,
        the lowest rank issues a `RuntimeWarning`.  Without checkpoints, it only stores the number.

        Raises
        ------
        UsageError
            The value is not a 64-bit integer, or another rank did not assign the same one.
        BrokenBarrierError
            As in `barrier`.

        Examples
        --------
        >>> while node.step < 1000:  # doctest: +SKIP
        ...     advance(grid)
        ...     node.barrier()
        ...     node.step += 1
        """
        return self._step

    @step.setter
    def step(self, value: int) -> None:
        step = arguments.check_int64(value, "node.step")
        if self._on_step and self._unshared:
            self._unshared.check(with_sent=True)
        if self._on_step and self._is_serial:  # all ranks take part in a checkpoint
            self.parallel(setattr, self, "step", step)
        elif self._on_step:
            self._on_step(step)
        self._step = step
        lib.dsm_publish_step(step)

    # -- arrays and regions ------------------------------------------------------------------------------

    @optional_name
    def array(
        self, name: str | None, shape: dtypes.ShapeLike, dtype: npt.DTypeLike = "f8", *,
        consistency: str | None = None, page_size: int | str = 4096, home: str | int = "first-touch",
        fill: Any = 0, order: str = "C", max_staleness: Duration | None = None, replicas: int | None = None,
        writer: int | None = None, align: str | None = None,
    ) -> np.ndarray[Any, Any]:  # fmt: skip
        """Create a shared array, or open it if an array with that name exists.

        All workers that pass the same name get the same memory.

        The serial part of a job from `dsm.start` needs no name, as in ``node.array((100, 100), "f8")``.  It
        cannot create a name that exists, except once for an array that a checkpoint has restored.

        Parameters
        ----------
        name
            A string of 1 to 255 bytes.  None creates an anonymous array, which exists until it is destroyed
            or its cluster shuts down.  Use `dsm.ref` to send it to other workers.
        shape
            An integer or a tuple of integers; ``()`` and zero sizes are allowed.  To share the values of an
            existing array, use `from_array`.
        dtype
            Any dtype that has a fixed size and contains no Python objects, including extension dtypes such
            as ``ml_dtypes.bfloat16``.
        consistency
            ``"sequential"``: the array behaves like memory that is shared by the threads of one process.
            ``"release"``: the array behaves the same way if the program orders conflicting accesses with
            locks, barriers or other synchronization objects.  Several nodes can then write to different parts
            of a page at the same time.  ``"bounded"``: a read can return a value that is up to
            `max_staleness` old, and writers never wait for readers.  None uses this process's default,
            which is ``"sequential"`` unless `dsm.attach` or DSM_CONSISTENCY has changed it.
        page_size
            How many bytes move between nodes at a time: a power of two from 4096 to ``"2M"``.  Use large
            pages for data that is read or written sequentially, and small pages for data that several nodes
            write.  Sizes below the OS page, which has 16 or 64 KiB on some Arm systems, are rounded up.
        home
            ``"first-touch"``, ``"block"``, ``"cyclic"`` or the number of a node.  This determines the home
            node of each page, which keeps the page's directory entry.  With ``"release"``, the home also gets
            the first copy.  If it does not use that copy, the page moves to the node that writes it.
        fill
            Initial value of every item, which must be convertible to `dtype` without loss.  For every dtype,
            0 means that all bytes are zero, as in `numpy.zeros`.
        order
            ``"C"`` or ``"F"``.
        max_staleness
            Maximum age of a value in seconds, from 0.005 to 3600, or a duration such as ``"250ms"``.  This
            is required with ``"bounded"`` and not allowed otherwise.
        replicas
            Number of other nodes that keep a backup of each page, from 0 to 7.  The array survives the death
            of that many nodes at a time.  None uses DSM_REPLICAS or ``dsm run --replicas``, otherwise 0.
        writer
            The only rank that may write to the array, such as 0 or ``node.rank``.  In all other processes,
            including that rank's children, a store raises `NotPermittedError`.  None lets all workers write.
        align
            ``"rows"`` starts each of ``a[0]``, ``a[1]``, … on a new page, so that no two rows share a page.
            Each row is contiguous, but the array is strided, so ``ravel`` and ``reshape`` may return copies.
            This requires order ``"C"`` and at least one dimension.

        Returns
        -------
        numpy.ndarray
            An array in shared memory, which is writable unless another process is its `writer`.

        Raises
        ------
        UsageError
            An argument is invalid, or the existing array has a different shape, dtype or option.  In the
            serial part: the name exists, or it is omitted in a job with checkpoints.
        LimitError, AddressRangeError
            The cluster or this process has no room for the array.

        Examples
        --------
        >>> a = node.array("grid", (4096, 4096), "f8")  # doctest: +SKIP
        """
        if isinstance(shape, list):
            warnings.warn(
                f"node.array({name!r}, {arguments.short_repr(shape)}) interprets the list as a shape, not as "
                "values. Pass a tuple as the shape, or use node.from_array() to share values",
                stacklevel=3,
            )
        self._check_new(name, "the array")
        options = layouts.array_options(
            name, shape, dtype, page_size=page_size, fill=fill, max_staleness=max_staleness,
            replicas=replicas, writer=writer,
            order=order, **_choices(consistency=consistency, home=home, align=align),
        )  # fmt: skip
        stride = layouts.row_stride(options)
        if not options.fill or not stride % len(options.fill):
            return self._regions.create(options)[0].whole_array()

        def repeat_first_row(region: Region) -> None:
            """Managers repeat the fill through the padding, which shifts it against the other rows."""
            rows = np.asarray(region).reshape(-1, stride)
            rows[1:] = rows[0]

        return self._create_filled(options, repeat_first_row).whole_array()

    @optional_name
    def from_array(
        self, name: str | None, array: npt.ArrayLike, *, consistency: str | None = None,
        page_size: int | str = 4096, home: str | int = "first-touch", max_staleness: Duration | None = None,
        replicas: int | None = None, writer: int | None = None, align: str | None = None,
    ) -> np.ndarray[Any, Any]:  # fmt: skip
        """Create a shared copy of an array, or open the shared array with that name if it exists.

        The first worker that calls this method copies its array.  The other workers wait until the copy is
        complete and get the same memory.  The arrays that they pass must have the same shape and dtype.  If
        the first worker dies before the copy is complete, the name can be used again.

        Parameters
        ----------
        name, consistency, page_size, home, max_staleness, replicas, writer, align
            The same as in `array`.
        array
            Anything that `numpy.asarray` accepts.  The shared array has the same shape and dtype and,
            without `align`, the same order.  To keep a mask, labels or a sparse format, use `share`.  An
            object with a shape, a dtype and slicing, such as a zarr array, is read in pieces, unless a
            program with ranks gives it a name.

        Returns
        -------
        numpy.ndarray
            An array in shared memory, which is writable unless another process is its `writer`.

        Raises
        ------
        UsageError, LimitError, AddressRangeError
            For the same reasons as in `array`.  `UsageError` is also raised for masked values, or if this
            process has created the name from other values.
        """
        self._check_new(name, "the array")
        return self._copy_array(
            name, array, page_size=page_size, max_staleness=max_staleness, replicas=replicas, writer=writer,
            **_choices(consistency=consistency, home=home, align=align),
        )  # fmt: skip

    def _copy_array(self, name: str | None, array: npt.ArrayLike, **given: Any) -> np.ndarray[Any, Any]:
        def options_for(header: npy.NpyHeader) -> RegionOptions:
            return layouts.array_options(name, header.shape, header.dtype, fill=0, order="C", **given)

        # If the name may exist, the whole array is needed, to compare its values.
        may_read_in_pieces = (name is None or self._has_serial_names) and not isinstance(
            array, np.ndarray | list
        )
        if may_read_in_pieces and (request := reading.request_for_object(array)):
            return reading.load_region(self, request, options_for).whole_array()
        with numpy_allocator.private():
            source = masks.unmasked_array(array, "share the array", _USE_SHARE)
        dtypes.check_dtype(source.dtype, _USE_SHARE)
        order = "F" if source.flags.fnc and given.get("align") is None else "C"
        options = layouts.array_options(name, source.shape, source.dtype, fill=0, order=order, **given)

        def copy(region: Region) -> None:
            region.whole_array()[...] = source

        return self._create_filled(options, copy, [source]).whole_array()

    @optional_name
    def share[T](
        self, name: str | None, obj: T, *, consistency: str | None = None, page_size: int | str = 4096,
        home: str | int = "first-touch", max_staleness: Duration | None = None, replicas: int | None = None,
        writer: int | None = None,
    ) -> T:  # fmt: skip
        """Create a copy of an object with its arrays in shared memory, or open the object with that name.

        As in `from_array`, the first caller copies its object and the others wait.  Their objects must have
        the same class, and arrays with the same shapes and dtypes.  Workers without an object call `open`.

        Only the items of numpy arrays and CPU tensors are shared.  Changing anything else, such as an
        attribute or a list, raises `UsageError` at a later barrier or collective operation, or at the end.
        If a class copies its arrays when it is unpickled, the first caller gets a `RuntimeWarning`.
        docs/sharing.md has the details for each library.

        Parameters
        ----------
        name
            A string of 1 to 255 bytes.  Objects, arrays and regions have one namespace.  The serial part
            has the same rules as in `array`.
        obj
            Anything that `pickle` accepts.  Its arrays are copied, even if they are already shared.
        consistency, page_size, home, max_staleness, replicas, writer
            The same as in `array`.  They apply to all of the object's arrays.

        Returns
        -------
        object
            A new object, whose arrays are writable unless another process is their `writer`.

        Raises
        ------
        UsageError, LimitError, AddressRangeError
            For the same reasons as in `array`.  An object that cannot be pickled and unpickled also raises
            `UsageError`.

        Examples
        --------
        >>> graph = node.share("graph", scipy.sparse.load_npz("graph.npz"))  # doctest: +SKIP
        >>> graph.data[node.part(graph.data)] *= 2  # doctest: +SKIP
        """
        if arguments.check_name(name, "the object") is None and not self._has_serial_names:
            raise UsageError("cannot share an object without a name: workers open it by name. Pass a name")
        self._check_new(name, "the object")
        given: dict[str, Any] = {
            "page_size": page_size, "max_staleness": max_staleness, "replicas": replicas, "writer": writer,
            **_choices(consistency=consistency, home=home),
        }  # fmt: skip
        if pickling.is_plain_array(obj):
            return cast(T, self._copy_array(name, np.asarray(obj), **given))
        packed = sharing.PackedObject(obj, layouts.region_options(name, 0, fill=0, **given))
        return cast(T, self._rebuild(self._create_filled(packed.options, packed.write, packed.sources)))

    def _rebuild(self, region: Region) -> Any:
        """Return a new object from a region, and watch its private parts."""
        if region.name is None:  # only parallel calls can send it, and they send these parts too
            return sharing.rebuild(region, lambda obj, members: None)
        if self._unshared is None:
            self._unshared = unshared.UnsharedParts()
            self._regions.on_drop.append(self._unshared.forget)
            if not self._is_started:  # otherwise, each parallel call ends with the check
                self._attachment.check_objects = self._unshared.check_if_due
        self._unshared.check_sent(region)
        return sharing.rebuild(
            region, functools.partial(self._unshared.watch, region=region, is_sent=self._is_serial)
        )

    def _create_filled(
        self,
        options: RegionOptions,
        fill: Callable[[Region], None],
        sources: Sequence[np.ndarray[Any, Any]] = (),
    ) -> Region:
        """Create a region and call `fill` before other workers can open it, or open the existing region."""
        region, created = self._regions.create(options, ready=False)
        if not created:
            check_same_sources(region, sources, is_new=False)
        else:
            try:
                check_same_sources(region, sources, is_new=True)
                with region._filling():
                    if region.size > region.page_size:
                        self.prefetch(region, write=True)
                    fill(region)
                has_other_owners = options.home != "first-touch"
                if options.consistency == "release" and (has_other_owners or region.options.replicas):
                    self.release()  # other nodes and backups need the contents
                self._regions.mark_ready(region)
            except BaseException:
                region.destroy(force=True)
                raise
        return region

    def load(
        self, path: str | os.PathLike[str], name: str | None = None, *,
        key: str | Sequence[str] | None = None, consistency: str | None = None, page_size: int | str = 4096,
        home: str | int = "first-touch", max_staleness: Duration | None = None, replicas: int | None = None,
        writer: int | None = None,
    ) -> Any:  # fmt: skip
        """Create a shared array from a file, or open the shared array with that name if it exists.

        If every node can keep a .npy file open, pages are read when they are first touched.  Otherwise this
        call copies all values; in the serial part, each rank decodes its own rows.  Stores never change the
        file, and you may delete or replace it afterwards.  An existing array keeps its values, and must have
        the file's shape and dtype.  Unless it came from this file or from a checkpoint, the call raises
        `UsageError`.

        Parameters
        ----------
        path
            A .npy, HDF5, netCDF or Parquet file, a zarr store, a folder of Parquet files, or a pattern such
            as ``"scan/slice_*.npy"``, whose files are stacked in the order of their numbers.
        key
            The array, variable or column.  It is optional if the file has only one.  With a list, the result
            is a dict of arrays, whose names are ``f"{name}/{key}"``.
        name, consistency, page_size, home, max_staleness, replicas, writer
            The same as in `array`.

        Returns
        -------
        numpy.ndarray
            An array in shared memory, with the file's shape, dtype and order.

        Raises
        ------
        OSError
            The file cannot be opened or read.
        UsageError
            The file is damaged, lacks the key or contains Python objects, or its library is not installed.
            See also `array`.
        """

        def load_one(name: str | None, key: Any) -> Region:
            def options_for(header: npy.NpyHeader) -> RegionOptions:
                return layouts.array_options(
                    name, header.shape, header.dtype, page_size=page_size, fill=0, order=header.order,
                    max_staleness=max_staleness, replicas=replicas, writer=writer,
                    **_choices(consistency=consistency, home=home),
                )  # fmt: skip

            self._check_new(name, "the array")
            if request := reading.request_for(file, key):
                return reading.load_region(self, request, options_for)
            return loading.load_region(self._regions, file, options_for, self.release)

        file = loading.check_path(path)
        with Timed("file"):
            if not isinstance(key, list | tuple):
                return load_one(name, key).whole_array()
            with ExitStack() as undo:
                regions = {}
                for each in dict.fromkeys(key):
                    regions[each] = load_one(name and f"{name}/{each}", each)
                    if name is None:
                        undo.callback(regions[each].destroy, force=True)
                undo.pop_all()
            return {each: region.whole_array() for each, region in regions.items()}

    def save(
        self, path: str | os.PathLike[str], array: npt.ArrayLike | Mapping[str, npt.ArrayLike], *,
        key: str | None = None, like: Any = None,
    ) -> None:  # fmt: skip
        """Write an array to a file, which changes only once the new values are on disk.

        One call is enough, and the file keeps its other arrays.  If several workers call this method, each
        saves the whole array.  No worker should write to the array until all of these calls have returned.

        Parameters
        ----------
        path
            The file's exact path; no suffix is added.  The suffixes .zarr, .h5, .hdf5, .nc and .parquet
            choose their format, and a star, as in ``"out/slice_*.npy"``, gives a file for each row.  Any
            other path gets a .npy file, with a `RuntimeWarning` for a suffix such as .npz.
        array
            A shared array, a view of one, or anything else that `numpy.asarray` accepts; or a dict of them.
        key
            The name of the array, variable or column in the file.
        like
            A path, or a path and a key.  The array gets the chunks, compression, packing, dimensions,
            coordinates and attributes of that array, as far as its format has them.

        Raises
        ------
        OSError
            The file cannot be written, for example because the disk is full.
        UsageError
            `path` is not a regular file, the array contains Python objects or masked values, or the format
            or the packing of `like` cannot represent it.
        PageLostError, PageTimeoutError, ClosedError
            A page cannot be read.
        """
        with Timed("file"):
            if not writing.save(self, loading.check_path(path), array, key, like):
                saving.save(self._regions, path, array, self.release)

    def open(self, name: str, timeout: Duration | None = 0) -> Any:
        """Return the array or shared object with that name.

        Opening an object unpickles it, which can run any code that its creator chose.

        Parameters
        ----------
        name
            The name that was passed to `array`, `from_array`, `load` or `share`.
        timeout
            How many seconds to wait until another worker has created and filled it; None: no limit.  With 0,
            the name must exist, but the call still waits for a copy that is in progress.

        Returns
        -------
        numpy.ndarray or object
            A new array or object that uses the shared memory.

        Raises
        ------
        UnknownNameError
            The name does not exist, and `timeout` is 0.
        WaitTimeoutError
            The timeout expired.
        UsageError
            The name belongs to raw memory, which `region` opens, or the object cannot be unpickled.
        """
        if arguments.check_name(name, "the array") is None:
            raise UsageError(
                "cannot open an array without a name. Send an anonymous array with dsm.ref(array)"
            )
        region = self._regions.open(name, arguments.check_timeout(timeout))
        return self._rebuild(region) if region.options.pickled else region.whole_array()

    @optional_name
    def region(
        self, name: str | None, nbytes: SupportsIndex | str | None = None, *, consistency: str | None = None,
        page_size: int | str = 4096, home: str | int = "first-touch", fill: int | bytes = 0,
        max_staleness: Duration | None = None, replicas: int | None = None, writer: int | None = None,
    ) -> Region:  # fmt: skip
        """Create a region of raw memory, or open it if a region with that name exists.

        Parameters
        ----------
        name, consistency, page_size, home, max_staleness, replicas, writer
            The same as in `array`.
        nbytes
            Size in bytes, or text such as ``"64K"``.  None opens an existing region, which can also be the
            region of an array.
        fill
            Initial value of every byte, or a bytes object that is repeated to fill the region.

        Returns
        -------
        Region
            The region, with the attributes `address`, `size` and `buffer` and the methods `array` and
            `destroy`.

        Raises
        ------
        UsageError
            An argument is invalid, or the existing region has different options.
        UnknownNameError
            `nbytes` is None and there is no region with that name.
        """
        arguments.check_name(name, "the region")
        if nbytes is None:
            if name is None:
                raise UsageError("cannot create an anonymous region without a size. Pass nbytes")
            return self._regions.open(name)
        self._check_new(name, "the region")
        options = layouts.region_options(
            name, nbytes, page_size=page_size, fill=fill, max_staleness=max_staleness, replicas=replicas,
            writer=writer, **_choices(consistency=consistency, home=home),
        )  # fmt: skip
        return self._regions.create(options)[0]

    @finishes_elsewhere
    def destroy(self, what: str | np.ndarray[Any, Any] | Region, *, force: bool = False) -> None:
        """Destroy an array, shared object or region for every worker in the cluster.

        The name can then be used again.  If any worker accesses the old memory, it gets `ClosedError`.

        Parameters
        ----------
        what
            A name, an array (or a view of one), or a `Region`.  An array of a shared object stands for the
            whole object.
        force
            True to destroy an array even if another process is its `writer`.

        Raises
        ------
        UnknownNameError
            There is no array or region with that name.
        NotPermittedError
            The array is read-only for this process, and `force` is false.
        UsageError
            The array is not in an open region.
        """
        if isinstance(what, str):
            self._regions.destroy_named(what, is_on(force))
        elif isinstance(what, Region):
            what.destroy(force=force)
        else:
            found = paging.region_of(what, self._regions) if isinstance(what, np.ndarray) else None
            if found is None:
                if isinstance(what, np.ndarray):
                    paging.check_not_stale(what, "destroy")
                raise UsageError(
                    f"cannot destroy this {type(what).__name__}: it is not in an open dsm region. "
                    "Pass a name, an array from node.array(), or a Region. Heaps, atomics, events and "
                    "semaphores have their own destroy()"
                )
            found[0].destroy(force=force)

    def arrays(self) -> dict[str, array_info.ArrayInfo]:
        """Return descriptions of all named arrays in the cluster, by name."""
        regions = [region for region in self._regions.listed() if region.options.layout is not None]
        return {region.options.name: array_info.describe(region) for region in regions if region.options.name}

    # -- rows by index -----------------------------------------------------------------------------------

    def take(self, array: np.ndarray[Any, Any], index: Any) -> Any:
        """Return ``array[index]`` as a private array, moving only the rows and not their pages.

        Parameters
        ----------
        array
            A shared array, or a view of one.  For a tensor, the result is a tensor without a gradient.
        index
            An array or tensor of integers for the first axis, or a tuple of them for the first axes.

        Raises
        ------
        IndexError
            numpy rejects the index.
        PageLostError, PageTimeoutError, ClosedError
            A row cannot be read.
        """
        return rows.take(array, index)

    def add_at(self, array: np.ndarray[Any, Any], index: Any, values: npt.ArrayLike) -> None:
        """Do what ``numpy.add.at(array, index, values)`` does, moving only the rows and not their pages.

        Concurrent calls lose no update and need no lock.  docs/rows.md explains how they are ordered with
        plain loads and stores.

        Parameters
        ----------
        array, index
            The same as in `take`.  A row that `index` lists several times gets all of its values.
        values
            A tensor, or anything that numpy can broadcast to the shape of ``array[index]``.

        Raises
        ------
        IndexError, TypeError, ValueError
            numpy rejects the index or the values.  Nothing has changed.
        NotPermittedError
            The array is read-only for this process.
        PageLostError, PageTimeoutError, ClosedError
            A row cannot be updated.  Other rows may have changed.
        """
        rows.add_at(self._regions, self.lock, array, index, values)

    # -- pages -------------------------------------------------------------------------------------------

    def prefetch(self, array: np.ndarray[Any, Any] | Region, write: bool = False) -> None:
        """Fetch all pages of an array at once, and return when they are on this node.

        Parameters
        ----------
        array
            A shared array, a view of one, or a `Region`.  For a view, all pages between its lowest and its
            highest byte are fetched.
        write
            True to fetch the pages for writing, which invalidates the copies on other nodes.

        Raises
        ------
        NotPermittedError
            `write` is true, but the array is read-only for this process.
        """
        if write := is_on(write):
            paging.check_writable(array, self._regions, "prefetch", "Pass write=False")
        paging.prefetch(array, self._regions, write)

    def pin(self, array: np.ndarray[Any, Any] | Region, write: bool = True) -> paging.Pin:
        """Return a context manager that fetches the pages of an array and keeps them on this node.

        Use this when the kernel or a device accesses the memory directly, as with O_DIRECT, io_uring and
        RDMA.  Ordinary I/O on files, pipes and sockets needs no pin.  Other nodes that need the pages may
        have to wait until the ``with`` block ends, so keep it short.  With ``consistency="release"``, a
        thread that holds a pin can release a lock, but it cannot acquire one or wait at a barrier.  For
        memory that stays registered with a device, see `DataObject.registration`.

        Parameters
        ----------
        array
            The same as in `prefetch`.
        write
            Pass False if you only read the pages.  Other nodes can then read them at the same time.

        Returns
        -------
        Pin
            A context manager; ``with node.pin(a) as b:`` sets ``b`` to `array`.

        Raises
        ------
        NotPermittedError
            `write` is true, but the array is read-only for this process.
        """
        if write := is_on(write):
            paging.check_writable(array, self._regions, "pin", "Pass write=False")
        return self._pins.pin(array, write)

    def home_of(self, array: np.ndarray[Any, Any] | Region) -> np.ndarray[Any, Any]:
        """Return the home node of each page of an array.

        Parameters
        ----------
        array
            The same as in `prefetch`.

        Returns
        -------
        numpy.ndarray
            The node numbers of the pages' homes as int16.  The number is -1 for a page that no node has
            touched yet, or whose home is not answering.

        Examples
        --------
        >>> np.bincount(node.home_of(a))  # pages at home on each node  # doctest: +SKIP
        """
        pages = paging.pages_of(array, self._regions)
        if pages is None:
            return np.empty(0, np.int16)
        _, first, count = pages
        own = self._gather_rows(pages, self.nodes, only_directory=True)
        with numpy_allocator.private():
            homes = np.full(count, -1, np.int16)
        homes[own["page"] - first] = own["node"]
        return homes

    def rehome(self, array: np.ndarray[Any, Any] | Region) -> int:
        """Make this node the home of an array's pages, so that it can write them without sending diffs.

        This affects only speed.  Without this call, it takes a few releases before a page's home moves to the
        node that writes to it.  Like `release`, this method also publishes everything that this node has
        written.

        Parameters
        ----------
        array
            The same as in `prefetch`.  The array must have ``consistency="release"``.

        Returns
        -------
        int
            How many of the pages now have their home on this node.  Pages that are in use may not
            move, and pages that were lost when a node died do not count.

        Raises
        ------
        UsageError
            The array does not have ``consistency="release"``, so its homes cannot move.
        NotPermittedError
            The array is read-only for this process.
        PageTimeoutError
            A home did not answer in time.  Some of the pages may already have moved.
        """
        paging.check_writable(array, self._regions, "rehome", "Call rehome() there")
        return paging.rehome(array, self._regions, self.release)

    def page_table(
        self, array: np.ndarray[Any, Any] | Region, nodes: str | int = "all"
    ) -> np.ndarray[Any, Any]:
        """Return what each node knows about the pages of an array, with one row for each page and node.

        This method does not fetch pages or stop other nodes, so the rows can describe slightly different
        moments.  If a node does not answer within 1.5 s, its rows are omitted and a `RuntimeWarning` is
        issued.

        Parameters
        ----------
        array
            The same as in `prefetch`.
        nodes
            ``"all"``, ``"here"`` (this node) or the number of a live node.

        Returns
        -------
        numpy.ndarray
            A structured array, sorted by page and then by node, with these fields:

            ``node``, ``page``, ``address``, ``size``
                The node that the row describes, the page's number within its region, its address, and its
                size in bytes.
            ``home``
                The page's home node.
            ``owner``
                The node that provides the page to others; with ``"sequential"``, its latest writer.  -1: it
                has no owner yet, or the home did not answer; -2: the page was lost when a node died.
            ``permissions``
                How workers on the node can access the page without a fault: ``"---"``, ``"r--"`` or
                ``"rw-"``.
            ``model``, ``state``
                The region's consistency, and the state of the page on the node (see docs/page-table.md).
            ``faults_read``, ``faults_write``
                How many faults on this page the node's manager has handled.
            ``dirty``
                Whether the node may have written bytes that no other node has.
            ``version``
                How many times the node has received or merged the page's contents, or received write access.
            ``copyset``
                How many nodes may have a copy; -1 if the home did not answer.
            ``lease``
                Seconds until the node's copy expires; NaN if it does not expire.

        Raises
        ------
        UsageError
            `array` is not in an open region, or `nodes` is invalid.
        ClosedError
            The region was destroyed during the call.
        LimitError
            The table is larger than this machine's memory.

        Examples
        --------
        >>> table = node.page_table(a)  # doctest: +SKIP
        >>> table[table["version"] > 100]["page"]  # doctest: +SKIP
        """
        pages = paging.pages_of(array, self._regions)
        asked = page_table.chosen(spelled(nodes, ("all", "here")), self.node_id, self.nodes)
        if pages is None:
            return np.empty(0, page_table.COLUMNS)
        table = self._gather_rows(pages, asked, only_directory=False)
        table["page"] -= paging.first_page(array, self._regions)
        return table

    def _gather_rows(
        self, pages: paging.PageRange, asked: tuple[int, ...], *, only_directory: bool
    ) -> np.ndarray[Any, Any]:
        paging.check_table(pages, 1 if only_directory else len(asked), page_table.COLUMNS.itemsize)
        with numpy_allocator.private():
            table, silent = page_table.gather(self._ask_pages, *pages, asked, only_directory=only_directory)
        if silent:
            nodes = ", ".join(str(each.node) for each in silent)
            warnings.warn(
                f"the page table has no rows for node {nodes}, which did not answer. It may be stopped or "
                "cut off; see `dsm status`",
                RuntimeWarning,
                stacklevel=3,
            )
        return table

    def _ask_pages(self, question: control.GetPages) -> tuple[control.PageTableRows, int]:
        answer, received = self._attachment.session.call(question, control.PageTableRows)
        return answer, received.take(1)[0]

    # -- synchronization ---------------------------------------------------------------------------------

    def lock(self, name: str | None = None, timeout: Duration | None = None) -> Lock:
        """Return the lock with that name, creating it if it does not exist.

        Parameters
        ----------
        name
            Name of the lock.  All workers that use the same name share the lock.  The serial part of a job
            from `dsm.start` may omit it, to get a new lock.
        timeout
            How many seconds a ``with`` statement waits for the lock before it raises `WaitTimeoutError`;
            None: no limit.

        Returns
        -------
        Lock
            A context manager for ``with`` and ``async with`` that holds the lock.  The thread or task that
            acquires the lock must also release it.
        """
        timeout = arguments.check_timeout(timeout)
        return Lock(self.cluster, self._objects.get("lock", self._lock_name(name)), self._held, timeout)

    def barrier(
        self,
        name: str | None = None,
        parties: SupportsIndex | None = None,
        *,
        timeout: Duration | None = None,
    ) -> int:
        """Wait at a barrier until the required number of threads have arrived.

        Parameters
        ----------
        name
            Name of the barrier; None uses the job's own barrier.
        parties
            How many threads must arrive.  The default is the number of workers in the job (`size`).  With
            replicas, a barrier of all ranks continues without the ranks of dead nodes (see `survivors`).
        timeout
            How many seconds to wait; None: no limit.

        Returns
        -------
        int
            The position in which this thread arrived, starting at 0.

        Raises
        ------
        UsageError
            `parties` is missing and the size of the job is unknown, or other workers passed a different
            number.
        WaitTimeoutError
            The timeout expired.  This breaks the barrier for the other threads, as in `threading.Barrier`.
        BrokenBarrierError
            Another thread stopped waiting, a worker that had used this barrier died, or the node that managed
            the barrier died.  The barrier works again after every thread has received this error.  A barrier
            for all workers of a job stays broken until every rank has a running process.
        """
        if timeout is not None:
            timeout = arguments.check_timeout(timeout)
        if self._is_serial and parties is None:
            self._check_parallel("a barrier of all ranks")
        if check := self._attachment.check_objects:
            try:
                check()
            except UsageError as error:
                if name is None and parties is None:  # the other ranks fail too, instead of waiting
                    self._collectives().refuse(BARRIER_AFTER_CHANGE, error, timeout)
                raise
        return self._barriers.wait(name, parties, timeout)

    async def barrier_async(
        self,
        name: str | None = None,
        parties: SupportsIndex | None = None,
        *,
        timeout: Duration | None = None,
    ) -> int:
        """Like `barrier`, for coroutines.  Cancelling the task breaks the barrier, as a timeout does."""
        seconds = arguments.check_timeout(timeout)
        if parties is None:
            self._check_parallel("a barrier of all ranks")
        if check := self._attachment.check_objects:
            check()
        return await Barrier.wait_async(lambda: self._barriers.open(name, parties), seconds)

    def reset_barrier(self, name: str | None = None, parties: SupportsIndex | None = None) -> None:
        """Repair a broken barrier immediately.  Threads that are waiting at it get `BrokenBarrierError`.

        A barrier for all workers of a job stays broken until every rank has a running process.
        """
        self._barriers.open(name, parties).reset()

    @optional_name
    def atomic(self, name: str | None, initial: SupportsIndex = 0, relaxed: bool = False) -> Atomic:
        """Return the atomic integer with that name, creating it if it does not exist.

        Parameters
        ----------
        name
            Name of the atomic.  All workers that use the same name share its value.  The serial part of a job
            from `dsm.start` may omit it, to get a new atomic.  It cannot ask for the same atomic twice.
        initial
            Initial value, a signed 64-bit integer.  It is ignored if the atomic already exists.
        relaxed
            If true, operations on the returned object do not order memory accesses.  Use this for counters
            and statistics: with ``consistency="release"``, it avoids the cost of an acquire or release.
        """
        opened = self._stateful("atomic", name, arguments.check_int64(initial, "initial"))
        return Atomic(self.cluster, opened, is_on(relaxed))

    def rwlock(self, name: str | None = None) -> RWLock:
        """Return the readers-writer lock with that name, creating it if it does not exist.

        At any time, either several threads can hold it for reading, or one thread can hold it for writing.

        Parameters
        ----------
        name
            Name of the lock.  All workers that use the same name share the lock.  Optional as in `lock`.

        Returns
        -------
        RWLock
            The lock.  Use it in the form ``with rw.read():`` or ``with rw.write():``.
        """
        return RWLock(self.cluster, self._objects.get("rwlock", self._lock_name(name)), self._held, None)

    @optional_name
    def semaphore(
        self,
        name: str | None,
        value: SupportsIndex = 1,
        bounded: bool = False,
        timeout: Duration | None = None,
    ) -> Semaphore:
        """Return the semaphore with that name, creating it if it does not exist.

        The semaphore is a context manager that acquires one unit.

        Parameters
        ----------
        name
            Name of the semaphore.  All workers that use the same name share its units.  The serial part has
            the same rules as in `atomic`.
        value
            Initial number of units.  All workers must pass the same number.
        bounded
            If true, the number of units never exceeds `value`, and the process that acquires a unit must
            release it (see `Semaphore`).
        timeout
            How many seconds a ``with`` statement waits for a unit before it raises `WaitTimeoutError`; None:
            no limit.

        Raises
        ------
        UsageError
            The semaphore exists with a different `value` or `bounded`.
        """
        timeout = arguments.check_timeout(timeout)
        units = arguments.check_count(value, "value", int(is_on(bounded)), MAX_UNITS)
        return Semaphore(self.cluster, self._stateful("semaphore", name, units, is_on(bounded)), timeout)

    def event(self, name: str | None = None) -> Event:
        """Return the event with that name, creating it if it does not exist.

        An event is a flag that threads can wait for.

        Parameters
        ----------
        name
            Name of the event.  All workers that use the same name share the flag.  The serial part has the
            same rules as in `atomic`.
        """
        return Event(self.cluster, self._stateful("event", name))

    @optional_name
    def condition(self, name: str | None, lock: Lock | None = None) -> Condition:
        """Return the condition variable with that name, creating it if it does not exist.

        The condition variable is a context manager that holds its lock.

        Parameters
        ----------
        name
            Name of the condition.  All workers that use the same name share it.  Optional as in `lock`.
        lock
            A lock that `lock` returned.  All workers must pass the same lock, and several conditions can
            share it.  None: the condition gets its own lock.

        Raises
        ------
        UsageError
            The condition exists with a different lock.
        """
        known = self._lock_name(arguments.check_name(name, "the condition"))
        if lock is not None and not isinstance(lock, Lock):
            raise UsageError(f"lock is {lock!r}, not a dsm.Lock. Pass one from node.lock(), or None")
        own = lock is None
        lock = self.lock(f"{CONDITION_LOCK}{known}") if lock is None else self.lock(lock.name, lock._timeout)
        return Condition(self.cluster, self._objects.condition(known, lock._opened), lock, own)

    def acquire(self) -> None:
        """Make the writes that other nodes have released visible to this node.

        Locks, barriers, conditions, events, semaphores and atomics do this automatically.  Call this method
        only if workers synchronize in another way, for example through a pipe, a queue, a file or a socket.
        The sender calls `release` before it sends, and the receiver calls `acquire` after it has received.
        Sequentially consistent arrays need neither call, except under the race check.

        Examples
        --------
        >>> a[:] = 1.0; node.release(); pipe.send("done")  # doctest: +SKIP
        >>> pipe.recv(); node.acquire(); a.sum()  # another process  # doctest: +SKIP

        Raises
        ------
        PageTimeoutError
            A node did not answer in time.
        """
        acquire_memory(self._objects.fence())

    def release(self) -> None:
        """Make this node's writes visible to workers that call `acquire` afterwards.

        Raises
        ------
        PageTimeoutError
            A node did not answer in time.  The writes may not be visible yet.
        """
        release_memory(self._objects.fence())

    # -- leases and heaps --------------------------------------------------------------------------------

    def lease(self, nbytes: int | str, duration: Duration, *, heap: Any = None) -> lease_module.Lease:
        """Lease memory from the cluster for a limited time.

        The memory is zeroed, and its pages contain no other data.  Any worker in the cluster can map the
        lease if it has the lease's token.  The lease continues to exist after this process exits, until it
        expires.  If this node dies, the lease is lost, unless the cluster has replicas.

        Parameters
        ----------
        nbytes
            Size in bytes, or text such as ``"64K"`` or ``"2G"``.
        duration
            A number of seconds, or text such as ``"250ms"``, ``"60s"``, ``"5m"`` or ``"1h"``.
        heap
            A heap or the name of one.  The lease then counts towards the heap's `max_bytes`.

        Returns
        -------
        Lease
            The lease, including its write key and its read key.

        Raises
        ------
        UsageError
            An argument is invalid.
        FullError
            The lease and the existing ones together would exceed the limit (DSM_LEASE_BYTES).  Try again
            later.
        TooLargeError
            The lease alone would exceed the limit.
        LimitError
            The cluster or this process has no room for another region.

        Examples
        --------
        >>> lease = node.lease("1M", "60s")  # doctest: +SKIP
        >>> lease.array((512, 256), "f8")[:] = 1.0  # doctest: +SKIP
        """
        return lease_module.take_lease(self._services.leases, nbytes, duration, heap)

    def open_lease(self, what: str | uuid.UUID | bytes, key: bytes | str | None = None) -> lease_module.Lease:
        """Open an existing lease in the cluster or on one of its lease servers.

        Parameters
        ----------
        what
            The lease's token (`Lease.token` or `Lease.read_token`), or its id if you also pass `key`.
        key
            The write key or the read key, as bytes or hexadecimal digits; None if `what` is a token.

        Returns
        -------
        Lease
            The lease, which is writable if you used the write key.

        Raises
        ------
        UnknownLeaseError
            No lease has that id, or the lease ended long ago.
        LeaseExpiredError
            The lease has ended.
        NotPermittedError
            The key does not belong to the lease.
        UsageError
            The arguments are neither a token nor an id and a key.
        PageTimeoutError
            A lease server that may have the lease did not answer.
        """
        identity, given = lease_module.identity_of(what, key)
        return self._open_lease(identity, given, len(self._services.served) > 0)

    def _open_lease(self, identity: bytes, key: bytes, own_servers: bool) -> lease_module.Lease:
        """Open a lease.  If `own_servers` is true, also search this process's own lease servers."""
        return lease_module.open_lease(self._services.leases, identity, key, own_servers)

    def leases(self) -> list[lease_module.LeaseInfo]:
        """Return descriptions of all mapped leases in the cluster, oldest first."""
        return lease_module.list_leases(self._attachment)

    def heap(
        self, name: str, *, kind: str | None = None, manager: str | None = None,
        min_system_alloc: int | str | None = None, max_bytes: int | str | None = None,
        page_size: int | str | None = None, consistency: str | None = None, debug: bool | None = None,
    ) -> heap_module.Heap:  # fmt: skip
        """Create a heap, or open it if a heap with that name exists.

        All workers that pass the same name get the same heap.  An existing heap keeps its options, and any
        options that you pass must match them.  For a new heap, options that you do not pass are taken from
        environment variables, from the file named by DSM_CONFIG, or from the defaults in docs/heaps.md, in
        this order.

        Parameters
        ----------
        name
            A string of 1 to 255 bytes.
        kind
            ``"lazy"``: memory is allocated when it is first used.  ``"eager"``: memory is allocated
            immediately on this node, and locked in memory if the system permits it.
        manager
            ``"pooled"`` (default): blocks are allocated from large extents, and small blocks come from a
            cache in this worker.  ``"direct"``: each block has its own region, which is best for a small
            number of large blocks.
        min_system_alloc
            Size in bytes of the extents that are added to a pool when it grows.
        max_bytes
            Maximum size in bytes of the heap's memory on all nodes together; 0: no limit.
        page_size
            The same as in `array`.
        consistency
            ``"sequential"`` or ``"release"``, as in `array`.
        debug
            If true, the heap puts guards around each block, which `Heap.free` and `Heap.check` verify.  The
            error message shows which line of the program allocated the block.

        Returns
        -------
        Heap
            The heap, with the methods `alloc`, `free`, `realloc`, `array`, `statistics`, `check`, `trim` and
            `destroy`.

        Raises
        ------
        UsageError
            An argument or a property is invalid, or the existing heap has different options.
        """
        if arguments.check_name(name, "the heap") is None:
            raise UsageError(
                "cannot create a heap without a name: other workers find the heap by its name. Pass a name"
            )
        given = {
            "kind": kind, "manager": manager, "min_system_alloc": min_system_alloc, "max_bytes": max_bytes,
            "page_size": page_size, "consistency": consistency, "debug": debug,
        }  # fmt: skip
        return self._services.open_heap(name, given)

    def numpy_memory(self) -> AbstractContextManager[heap_module.Heap]:
        """Return a context manager in which numpy places new arrays in shared memory.

        It applies to the calling thread or task, including the libraries that it calls.  The arrays stay
        valid after the block, until the node is closed.  An array's memory is freed when the array is garbage
        collected, unless it has been sent as a reference.  Arrays that contain Python objects stay private;
        docs/heaps.md lists the other exceptions.  If the heap has no room, numpy raises `MemoryError`.

        Returns
        -------
        context manager
            ``with node.numpy_memory() as heap:`` sets ``heap`` to the `Heap` that holds the arrays.

        Examples
        --------
        >>> with node.numpy_memory():  # doctest: +SKIP
        ...     a = np.load("input.npy")
        >>> pool.map(work, np.array_split(a, 8))  # sends references  # doctest: +SKIP
        """
        consistency = default_consistency()
        return numpy_heap.sharing(
            lambda: self.heap(NUMPY_HEAP, manager="pooled", consistency=consistency, debug=False)
        )

    # -- the node itself ---------------------------------------------------------------------------------

    def statistics(self) -> statistics_module.Statistics:
        """Return the current counters of this node."""
        reply, _ = self._attachment.session.call(control.GetStatistics(), control.NodeCounters)
        return statistics_module.statistics_of(reply.values, reply.latency_ns_log2)

    def profile(self) -> AbstractContextManager[None]:
        """Return a context manager that limits the job's profile to its block.

        The profile then leaves out everything else, such as reading the input or compiling.  It adds up all
        such blocks, and covers only the processes that enter one.  In the serial part of a job from
        `dsm.start`, the block applies to all ranks.

        This has no effect without ``--profile`` or ``DSM_PROFILE``.  It does not synchronize ranks.

        Examples
        --------
        >>> with node.profile():  # doctest: +SKIP
        ...     for _ in range(100):
        ...         step()
        """
        return _ProfileSection(self._count_profile_section)

    def _count_profile_section(self, change: int) -> None:
        if self._is_serial and self._attachment.is_profiled:
            with suppress(DSMError):  # the job has failed, or this is not the main thread
                self._serial_dispatcher("profile()").sampler.flush()
                self.parallel(Node._count_profile_section, self, change)
                return
        self._attachment.count_profile_section(change)

    def check(self) -> None:
        """If one of this thread's memory accesses has failed and its error is still pending, raise it now."""
        self._attachment.raiser.check()

    @property
    def closed(self) -> bool:
        """Whether `close` was called, or this forked child could not attach."""
        return self._attachment.closed

    @property
    def lost(self) -> bool:
        """Whether this node's manager has exited.  If so, `dsm.attach` returns a new node."""
        return self._attachment.lost

    def close(self) -> None:
        """Detach from the node.  Accessing its arrays then raises `ClosedError`.

        On the node that `dsm.start` has returned, this ends the job.  Calling it again has no effect.
        """
        self._close()

    def _close(self, failed: bool = False) -> None:
        """Detach from the node.  If `failed` is true, other workers are told that this one has died."""
        dispatcher, self._dispatcher = self._dispatcher, None
        if dispatcher and dispatcher.is_own:
            with dispatcher.after_close:  # it calls this method again
                dispatcher.dismiss(self._is_serial)
                self._close(failed)
        try:
            if self._unshared:  # it recognizes shared arrays only while the node is open
                self._unshared.close(checks=not failed)
        finally:
            if self._attachment.claim_close():
                self._report_and_detach(failed)

    def _report_and_detach(self, failed: bool) -> None:
        try:
            report_races(self._attachment, failed)
            if not failed and "_local_copies" in vars(self):
                self._local_copies.close()
        finally:
            self._detach(failed)

    def _detach(self, failed: bool) -> None:
        if used := self._used_services:
            used.stop()
            # The store reuses the memory of this process's objects, so first stop all access to it.
            self._attachment.close(failed, stopped=used.close_store)
            used.close()
        else:
            self._attachment.close(failed)
        if joined := self._joined.get("groups"):
            joined.close()
        self._regions.clear()
        self._forget_handles()

    def _forget_handles(self) -> None:
        for table in (self._pins, self._held, self._barriers, self._objects):
            table.clear()

    def __enter__(self) -> Node:
        return self

    @always_runs
    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._close(failed=kind is not None and not issubclass(kind, SystemExit))

    def __repr__(self) -> str:
        size = self._attachment.size
        rank = f"rank {self.rank}" + (f" of {size}" if size is not None else "")
        state = "closed" if self.closed else "lost" if self.lost else rank
        return f"<dsm.Node {self.node_id} at {self._attachment.address}: {state}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return current.attach_to, (self.cluster, "this node")

    def _renew(self) -> None:
        """After a fork, attach the child as a separate worker, and map all regions at the same addresses."""
        if self._dispatcher:
            self._dispatcher.sampler.forget()
        self._forget_handles()
        if joined := self._joined.pop("groups", None):
            joined.abandon()
        self._attachment.renew()
        try:
            self._regions.remap()
            if used := self._used_services:
                used.renew()
            self._attachment.start_profile()
        except Exception:
            # `Node.close` would also close the services, which may still refer to the parent's resources.
            self._attachment.claim_close()
            self._attachment.close()
            self._regions.abandon()
            raise


#: For the modules above this one, which know the type of the result.
current_node: Callable[[], Node | None] = current.current_node
