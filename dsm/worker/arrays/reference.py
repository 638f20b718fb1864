"""Small, picklable references to shared arrays, which let any attached worker access the same memory.

This module contains `ArrayRef`, and the reducer that makes pools and queues send shared arrays and tensors as
references (see `dsm.worker.compat.picklers`).  Plain `pickle` does not use the reducer; it copies the values,
which is the right choice for files.
"""

import math
import operator
import sys
import uuid
from dataclasses import dataclass, field
from typing import Any, Protocol, overload, runtime_checkable

import numpy as np

from dsm._native import region_find
from dsm.base.public import public
from dsm.base.types import OBJECT_HEAP_PREFIX
from dsm.errors import ClosedError, UsageError
from dsm.worker.arrays.paging import check_not_stale, region_of
from dsm.worker.arrays.readonly import ReadOnlyArray
from dsm.worker.arrays.regions import Region, array_in
from dsm.worker.compat import numpy_allocator, tensors
from dsm.worker.runtime import region_labels
from dsm.worker.runtime.current import attach_to, current_node


@public
@dataclass(frozen=True)
class LeaseRef:
    """A reference to a lease, with a key; `dsm.ref` creates it.

    Attributes
    ----------
    cluster
        Unique id of the cluster.
    id
        The same as `Lease.id`.
    key
        The write key or the read key.  Any process that has the reference can use the key.
    """

    cluster: str
    id: uuid.UUID
    key: bytes = field(repr=False)

    def lease(self) -> Any:
        """Open the lease in this process, which attaches to its node first if necessary; return a `Lease`.

        Raises
        ------
        UsageError
            This process is attached to another cluster.
        LeaseExpiredError
            The lease has ended.
        """
        return attach_to(self.cluster, "this lease").open_lease(self.id, self.key)


@public
@dataclass(frozen=True)
class ArrayRef:
    """A reference to an array in the cluster's memory; `ref` creates it.

    Attributes
    ----------
    cluster
        Unique id of the cluster.  Region numbers are valid only within it.
    region
        Number of the region that contains the array.
    offset
        Offset of the array's first element (index 0 on every axis) within the region, in bytes.
    shape, strides, dtype
        The same as in the array.
    writeable
        False if the view is read-only for every receiver.  True does not override the array's `writer`.
    lease
        A reference to the lease that contains the array; None if it is not in a lease.
    data_object
        Number of the data object that contains the array, or None.
    """

    cluster: str
    region: int
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: np.dtype[Any]
    writeable: bool = True
    lease: LeaseRef | None = None
    data_object: int | None = None

    def array(self) -> np.ndarray[Any, Any]:
        """Open the array in this process, which attaches to its node first if necessary.

        Raises
        ------
        UsageError
            This process is attached to another cluster.
        ClosedError
            The region was destroyed, which is also an `UnknownNameError`, or the data object was freed.
        LeaseExpiredError
            The array is in a lease that has ended.
        """
        node = attach_to(self.cluster, "this array")
        if self.lease is not None:
            lease = self.lease.lease()
            region, memory = lease._region, lease._memory
        else:
            region = node._regions.get(self.region) or node._regions.reopen(self.region)
            memory = region._memory()
        if self.data_object is not None:  # its memory is reused once no process holds it
            memory = node._services.whole_object(node, self.data_object)
        offset = self.offset - (memory.ctypes.data - region.address if self.data_object is not None else 0)
        array = array_in(memory, self.shape, self.dtype, offset, strides=self.strides)
        array.flags.writeable = self.writeable and memory.flags.writeable
        guarded: np.ndarray[Any, Any] = region._guard(array)
        return guarded


@runtime_checkable
class Referable[R](Protocol):
    """A lease or a block."""

    def _as_ref(self) -> R: ...


@overload
def ref[R](what: Referable[R]) -> R: ...
@overload
def ref(what: np.ndarray[Any, Any]) -> ArrayRef: ...
@public
def ref(what: np.ndarray[Any, Any] | Referable[Any]) -> Any:
    """Return a small picklable reference to a shared array, a lease or a block.

    Parameters
    ----------
    what
        A lease, a block, or an array or view whose memory is in an open region.

    Returns
    -------
    ArrayRef, LeaseRef or BlockRef
        A reference that works in any attached worker.  ``.array()`` returns an array that uses the same
        memory and has the same shape and strides.  ``.lease()`` returns the lease, opened with the same key.
        ``.block()`` returns the block.

    Raises
    ------
    UsageError
        `what` is none of these, or is not in an open region.

    Examples
    --------
    >>> pool.map(work, [dsm.ref(block) for block in blocks])  # doctest: +SKIP
    """
    array = what
    if not isinstance(array, np.ndarray):
        if isinstance(array, Referable):
            return array._as_ref()
        raise UsageError(
            f"{type(array).__name__} is not an array; pass an array in a dsm region, or a view of one"
        )
    found = _reference(array)
    if found is None:
        check_not_stale(array)
        raise UsageError(
            f"the array of shape {array.shape} and dtype {array.dtype} is not in an open dsm region; "
            "create it with node.array() or node.from_array()"
        )
    return found


def _reference(array: np.ndarray[Any, Any]) -> ArrayRef | None:
    node = current_node()
    found = region_of(array, node._regions) if node is not None else None
    if node is None or found is None:
        return None
    region, _ = found
    numpy_allocator.keep(array)
    region._was_sent = True
    lease = used.lease_in(region.number, array.flags.writeable) if (used := node._used_services) else None
    offset = array.__array_interface__["data"][0] - region.address
    return ArrayRef(
        node.cluster,
        region.number,
        offset,
        array.shape,
        array.strides,
        array.dtype,
        array.flags.writeable or isinstance(array, ReadOnlyArray),
        lease,
        node._services.object_at(region.address + offset) if array.size and _holds_objects(region) else None,
    )


def reduce(what: Any) -> Any:
    """Pickle a shared array or the storage of a shared tensor as a reference; see `libraries.Reducer`."""
    cls = type(what)
    if cls is np.ndarray or cls is ReadOnlyArray:
        return _reduce_array(what)
    if cls.__name__ in ("UntypedStorage", "TypedStorage") and cls.__module__ == "torch.storage":
        return _reduce_storage(what)
    if issubclass(cls, np.ndarray):
        return _reduce_subclass(what)
    if issubclass(cls, np.void) and what.base is not None and _is_shared(whole := np.asarray(what)):
        return operator.getitem, (whole, ())  # a record is a view
    return NotImplemented


def reduce_for_pool(what: Any) -> Any:
    """Like `reduce`, but let the pool copy an array that the program takes for a private one."""
    if isinstance(what, np.ndarray | np.void) and (node := current_node()):
        found = region_of(np.asarray(what), node._regions)
        if found and found[0]._seems_private:
            return NotImplemented
    return reduce(what)


def _is_shared(array: np.ndarray[Any, Any]) -> bool:
    return not array.dtype.hasobject and region_find(array.ctypes.data) is not None


def _reduce_subclass(array: Any) -> Any:
    """Send the items and the attributes separately, because the class's own pickle would copy the items."""
    plain, state = np.asarray(array), object.__getstate__(array)
    if not (_is_shared(plain) or _is_shared(np.asarray(np.ma.getmask(array)))):
        return NotImplemented
    if type(array) is np.recarray:  # cloudpickle clones this class unless numpy.rec has been imported
        return _as_records, (plain,)
    return np.ndarray.view, (plain, type(array)), state, None, None, _set_attributes


def _as_records(array: np.ndarray[Any, Any]) -> Any:
    return array.view(np.recarray)


def _set_attributes(array: Any, state: Any) -> None:
    variables, slots = state if type(state) is tuple else (state, {})
    for name, value in slots.items():
        setattr(array, name, value)
    if variables:
        vars(array).update(variables)


def _reduce_array(array: np.ndarray[Any, Any]) -> Any:
    found = None if array.dtype.hasobject else _reference(array)
    if found is None:
        if array.size:  # a library would otherwise get the error later, while it writes to a socket
            check_not_stale(array, "send")
        return NotImplemented
    return (ArrayRef.array, (found,)) if found.data_object is None else (_in_object, (found, array.copy()))


def _in_object(reference: ArrayRef, copy: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """The sender may have dropped the data object.  Then no process can miss a store to the copy."""
    try:
        return reference.array()
    except ClosedError:
        return copy
    except UsageError:  # this process is in another cluster
        copy.flags.writeable = False
        return copy


def _holds_objects(region: Region) -> bool:
    return (region.options.heap or "").startswith(OBJECT_HEAP_PREFIX)


def _reduce_storage(storage: Any) -> Any:
    """Pickle a tensor's storage as a reference.  PyTorch itself pickles the shape, strides and flags."""
    untyped = getattr(storage, "_untyped_storage", storage)
    node = current_node()
    if node is None or untyped.device.type != "cpu" or not untyped.nbytes():
        return NotImplemented
    found = region_labels.find(untyped.data_ptr())
    region = node._regions.get(found[0]) if found else None
    if found is None or region is None:
        return NotImplemented
    dtype = None if untyped is storage else storage.dtype
    width = math.gcd(tensors.width_of(dtype), untyped.nbytes()) if dtype else 1
    memory = region.array(untyped.nbytes() // width, f"i{width}", found[1])
    return _rebuild_storage, (type(storage), memory, dtype)


def _rebuild_storage(cls: type, memory: np.ndarray[Any, Any], dtype: Any) -> Any:
    torch = sys.modules["torch"]  # unpickling `cls` has imported it
    untyped = torch.from_numpy(memory).untyped_storage()
    return untyped if dtype is None else cls(wrap_storage=untyped, dtype=dtype, _internal=True)
