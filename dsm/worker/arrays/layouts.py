"""Checks the arguments of `Node.array` and `Node.region`, and converts them to `RegionOptions`.

A fill value is sent as the bytes of one item, or as an empty string if all bytes are zero.  Fill values can
therefore be compared by their bytes, which works even for ``nan``.
"""

import math
from typing import Any, SupportsIndex

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.base import limits, parsers
from dsm.base.arguments import as_integer, check_name, short_repr
from dsm.base.dtypes import ShapeLike, check_dtype, check_shape, decode_dtype, encode_dtype, is_extension
from dsm.base.limits import MAX_DIMENSIONS, MAX_RANK
from dsm.base.masks import check_unmasked
from dsm.base.settings import settings
from dsm.base.types import CONSISTENCIES, PLACEMENTS, ArrayLayout, RegionOptions
from dsm.base.units import Duration, bytes_of, seconds_of
from dsm.errors import LimitError, UsageError
from dsm.worker.runtime.current import default_consistency

#: Maximum size of a numpy array in bytes.
_NUMPY_MAX_BYTES = 2**63 - 1


def _as_size(value: SupportsIndex | str, what: str) -> int:
    if isinstance(value, str):
        return bytes_of(value, what)
    return as_integer(value, what, "Pass an integer number of bytes, or text such as '64K'")


def check_options(consistency: str, home: str | int, nbytes: int) -> None:
    """Raise an error if an option is invalid or the region would be too large."""
    if not isinstance(consistency, str) or consistency not in CONSISTENCIES:
        raise UsageError(
            f"consistency is {short_repr(consistency)}. It must be one of {', '.join(CONSISTENCIES)}"
        )
    is_node = isinstance(home, int) and not isinstance(home, bool) and 0 <= home < limits.MAX_NODES
    if not (is_node or (isinstance(home, str) and home in PLACEMENTS)):
        raise UsageError(
            f"home is {short_repr(home)}. It must be one of {', '.join(PLACEMENTS)}, or the number of a node"
        )
    if nbytes > limits.MAX_REGION_BYTES:
        raise LimitError(
            f"cannot create a region of {nbytes} bytes: the maximum is {limits.MAX_REGION_BYTES}. "
            "Divide the data among several regions"
        )


def check_replicas(replicas: int | None) -> int | None:
    """Return the number of backups of a new region; None leaves the choice to the cluster."""
    if replicas is None:
        return settings.default_replicas
    most = limits.MAX_REPLICAS
    return _check_range(replicas, "replicas", most, f"Pass a number of backups from 0 to {most}")


def check_writer(writer: int | None) -> int | None:
    """Return the rank that may write to a new region; None if all workers may."""
    if writer is None:
        return None
    return _check_range(writer, "writer", MAX_RANK, "Pass one rank, such as 0 or node.rank")


def _check_range(value: int, name: str, highest: int, advice: str) -> int:
    number = as_integer(value, name, advice)
    if not 0 <= number <= highest:
        raise UsageError(f"{name} is {number}. {advice}")
    return number


def check_staleness(consistency: str, max_staleness: Duration | None) -> int:
    """Convert `max_staleness` to nanoseconds; return 0 if `consistency` is not ``"bounded"``."""
    if consistency != "bounded":
        if max_staleness is not None:
            raise UsageError(
                f"cannot use max_staleness={short_repr(max_staleness)} with consistency={consistency!r}. "
                "Omit max_staleness, or use consistency='bounded'"
            )
        return 0
    low, high = limits.MIN_STALENESS_NS / 1e9, limits.MAX_STALENESS_NS / 1e9
    advice = f"With consistency='bounded', pass a number of seconds from {low:g} to {high:g}"
    if max_staleness is None:
        raise UsageError(f"max_staleness is missing. {advice}")
    seconds = seconds_of(max_staleness, "max_staleness")
    if not low <= seconds <= high:
        raise UsageError(f"max_staleness is {short_repr(max_staleness)}. {advice}")
    return round(seconds * 1e9)


def encode_fill(fill: Any, dtype: np.dtype[Any], order: str) -> bytes:
    """Return the bytes of one item with the value `fill`, or b"" if they are all zero.

    For every dtype, the integer 0 stands for an item whose bytes are all zero, as in `numpy.zeros`.
    """
    if type(fill) in (int, bool) and fill == 0:
        return b""
    check_unmasked(fill, "use this fill")
    item = np.zeros((), dtype)
    try:
        with np.errstate(all="ignore"):
            item[...] = fill
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"cannot cast fill {fill!r} to dtype {dtype}: {error}") from None
    given = np.asarray(fill)
    may_round = dtype.kind in "iu" and given.dtype.kind in "fc"
    may_wrap = is_extension(dtype) and np.can_cast(dtype, np.int64)
    lossy = (may_round or may_wrap) and not np.array_equal(item, np.broadcast_to(given, item.shape))
    if lossy:
        raise UsageError(
            f"cannot cast fill {fill!r} to dtype {dtype} without loss. Use another dtype or fill"
        )
    data = item.tobytes()
    if not any(data):
        return b""
    if dtype.subdtype is not None:
        size = dtype.subdtype[0].itemsize
        if data == data[:size] * (len(data) // size):
            return data[:size]
        if order == "F":
            raise UsageError(
                f"cannot use fill {fill!r} with order='F': the elements of subarray dtype {dtype} would "
                "have different values. Use order='C'"
            )
    return data


def array_options(
    name: str | None, shape: ShapeLike, dtype: npt.DTypeLike, *, fill: Any, order: str,
    align: str | None = None, **options: Any,
) -> RegionOptions:  # fmt: skip
    """Check the arguments of `Node.array`.  `options` are those that it shares with `region_options`."""
    sizes, found = check_shape(shape), check_dtype(dtype)
    order = parsers.spelled(order, ("C", "F"))
    if not isinstance(order, str) or order not in ("C", "F"):
        raise UsageError(f"order is {short_repr(order)}. It must be 'C' (row-major) or 'F' (column-major)")
    if align is not None:
        _check_align(align, sizes, order)
    fill_bytes = encode_fill(fill, found, order)
    while found.subdtype is not None:  # numpy appends the shape of a subarray dtype to the array's shape
        found, inner = found.subdtype
        sizes += inner
    if found.itemsize == 0 and found.kind in "SU":
        found = np.zeros((), found).dtype
    nbytes = math.prod(sizes) * found.itemsize
    region = region_options(check_name(name, "the array"), nbytes, fill=0, **options)
    if len(sizes) > MAX_DIMENSIONS:  # including the dimensions of a subarray dtype
        raise UsageError(f"shape {sizes} has {len(sizes)} dimensions, but numpy allows only {MAX_DIMENSIONS}")
    if math.prod(max(1, size) for size in sizes) * max(1, found.itemsize) > _NUMPY_MAX_BYTES:
        raise UsageError(
            f"numpy does not accept shape {short_repr(sizes)}, even for an array of {nbytes} bytes: its "
            f"nonzero dimensions alone would need more than {_NUMPY_MAX_BYTES} bytes. Use smaller sizes"
        )
    if align and nbytes:
        nbytes += sizes[0] * (-(nbytes // sizes[0]) % region.page_size)
        check_options(region.consistency, region.home, nbytes)
    layout = ArrayLayout(sizes, encode_dtype(found), order, "rows" if align else None)
    return msgspec.structs.replace(region, nbytes=nbytes, fill=fill_bytes, layout=layout)


def _check_align(align: object, shape: tuple[int, ...], order: str) -> None:
    if not isinstance(align, str) or align != "rows":
        raise UsageError(f"align is {short_repr(align)}. It must be 'rows' or None")
    if not shape:
        raise UsageError("cannot use align='rows' with shape (): the array has no rows. Omit align")
    if order == "F":
        raise UsageError(
            "cannot use align='rows' with order='F', which interleaves the rows. To align columns, create "
            "the array with the reversed shape and use its .T"
        )


def c_strides(shape: tuple[int, ...], itemsize: int) -> tuple[int, ...]:
    """Return the strides of a contiguous array in C order."""
    return tuple(math.prod(shape[axis + 1 :]) * itemsize for axis in range(len(shape)))


def row_stride(options: RegionOptions) -> int:
    """Return the distance in bytes between aligned rows; 0 if the region has none, or they are empty."""
    layout = options.layout
    return options.nbytes // layout.shape[0] if layout and layout.align and options.nbytes else 0


def region_options(
    name: str | None,
    nbytes: SupportsIndex | str,
    *,
    consistency: str | None,
    page_size: int | str,
    home: str | int,
    fill: int | bytes,
    max_staleness: Duration | None = None,
    replicas: int | None = None,
    writer: int | None = None,
) -> RegionOptions:
    """Check the arguments of `Node.region` and return the options for the region."""
    size = _as_size(nbytes, "nbytes")
    if size < 0:
        raise UsageError(f"nbytes is {size}. It must not be negative")
    if isinstance(fill, int) and 0 <= fill <= 255:
        fill = bytes([fill])
    if not isinstance(fill, bytes):
        raise UsageError(f"fill is {short_repr(fill)}. Pass bytes, or an integer from 0 to 255")
    consistency = default_consistency() if consistency is None else consistency
    check_options(consistency, home, size)
    return RegionOptions(
        nbytes=size,
        name=name,
        page_size=parsers.page_size(_as_size(page_size, "page_size"), "page_size"),
        consistency=consistency,
        home=home,
        fill=fill if any(fill) else b"",
        max_staleness_ns=check_staleness(consistency, max_staleness),
        replicas=check_replicas(replicas),
        writer=check_writer(writer),
    )


def check_same(requested: RegionOptions, existing: RegionOptions, contents: bool = True) -> None:
    """Raise `UsageError` if an existing region has different options from the requested ones.

    If `contents` is False, the fill value is allowed to differ.  The region may have more replicas than
    requested.
    """
    requested = msgspec.structs.replace(
        requested, source=existing.source, origin=existing.origin, keeps_homes=existing.keeps_homes
    )
    if not contents:
        requested = msgspec.structs.replace(requested, fill=existing.fill)
    if (requested.replicas or 0) <= (existing.replicas or 0):
        requested = msgspec.structs.replace(requested, replicas=existing.replicas)
    if requested.pickled:  # equal objects can have pickles of different lengths
        requested = msgspec.structs.replace(requested, nbytes=existing.nbytes)
    if requested == existing:
        return
    if (requested.layout is None) != (existing.layout is None) or requested.pickled != existing.pickled:
        kind = "raw memory without a shape or dtype" if existing.layout is None else "an array"
        if existing.pickled:
            kind = f"a shared {existing.pickled.kind}"
            if requested.pickled and requested.pickled.kind == existing.pickled.kind:
                kind += " whose arrays have other shapes or dtypes"
        call = "node.open" if existing.layout or existing.pickled else "node.region"
        raise UsageError(
            f"cannot open {requested.name!r}: it exists as {kind}. Use {call}({requested.name!r}), or choose "
            "another name"
        )
    old, new = describe_options(existing), describe_options(requested)
    different = [
        f"{key} {old.get(key)}, not {new.get(key)}" for key in old | new if old.get(key) != new.get(key)
    ]
    advice = f"Use the same options, call node.open({requested.name!r}), or choose another name"
    if {existing.consistency, requested.consistency} == {"sequential", "release"}:
        advice += (
            f". This process's default is {default_consistency()!r}; set the same one in all workers with "
            "dsm.attach(consistency=...) or `dsm run --consistency`"
        )
    raise UsageError(
        f"cannot open {requested.name!r}: it exists with {'; '.join(different) or 'other options'}. {advice}"
    )


def describe_options(options: RegionOptions) -> dict[str, str]:
    """Map each option's name to its value, formatted for an error message."""
    words = {
        "page_size": str(options.page_size),
        "consistency": repr(options.consistency),
        "home": repr(options.home),
        "replicas": str(options.replicas or 0),
        "writer": str(options.writer),
    }
    if options.max_staleness_ns:
        words["max_staleness"] = f"{options.max_staleness_ns / 1e9:g}"
    if options.layout is None:
        return {"nbytes": str(options.nbytes), "fill": repr(options.fill), **words}
    dtype = decode_dtype(options.layout.dtype)
    fill = (
        str(np.frombuffer(options.fill, dtype)[0])
        if options.fill and len(options.fill) == dtype.itemsize
        else repr(options.fill)
    )
    return {
        "shape": str(tuple(options.layout.shape)),
        "dtype": str(dtype),
        "order": repr(options.layout.order),
        "align": repr(options.layout.align),
        "fill": fill if options.fill else "0",
        **words,
    }
