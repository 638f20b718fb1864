"""Checks shapes and dtypes, and converts dtypes to text for other processes.

A dtype is sent as JSON.  For simple dtypes, this is ``dtype.str``.  For structured dtypes, it is numpy's
dictionary form, which preserves offsets, padding, titles and alignment.  For extension dtypes such as
bfloat16, it is the module and name of the scalar type.
"""

import contextlib
import importlib
import json
import operator
import sys
from collections.abc import Sequence
from typing import Any, SupportsIndex

import numpy as np
import numpy.typing as npt

from dsm.base.arguments import short_repr
from dsm.base.limits import MAX_DIMENSIONS
from dsm.errors import UsageError

ShapeLike = SupportsIndex | Sequence[SupportsIndex]

#: The modules that decoding may import.  The text can come from a file or a remote client.
_KNOWN_EXTENSIONS = ("ml_dtypes",)


class MissingExtensionError(UsageError):
    """The text of a dtype is valid, but this process lacks the module that defines it."""


def is_extension(dtype: np.dtype[Any]) -> bool:
    """Return whether a package other than numpy defines `dtype`."""
    return not 0 <= dtype.num < 256  # NPY_USERDEF


def encode_dtype(dtype: np.dtype[Any]) -> str:
    """Convert `dtype` to JSON; raise `UsageError` if that is not possible."""
    text = json.dumps(_describe(dtype), separators=(",", ":"))
    if decode_dtype(text) != dtype:
        raise UsageError(
            f"dtype {dtype!r} cannot be sent to other processes. Use a plain or structured dtype"
        )
    return text


def decode_dtype(text: str) -> np.dtype[Any]:
    """Return the dtype that `encode_dtype` converted to `text`."""
    return _parse_dtype(json.loads(text))


def _describe(dtype: np.dtype[Any]) -> Any:
    if is_extension(dtype):
        return {"module": dtype.type.__module__, "name": dtype.type.__name__}
    if dtype.subdtype is not None:
        base, shape = dtype.subdtype
        return [_describe(base), list(shape)]
    if dtype.names is None or dtype.fields is None:
        return dtype.str
    fields = [dtype.fields[name] for name in dtype.names]
    titles = [field[2] if len(field) > 2 else None for field in fields]
    described: dict[str, Any] = {
        "names": list(dtype.names),
        "formats": [_describe(field[0]) for field in fields],
        "offsets": [field[1] for field in fields],
        "itemsize": dtype.itemsize,
        "aligned": dtype.isalignedstruct,
    }
    if any(title is not None for title in titles):
        described["titles"] = titles
    return described


def _parse_dtype(described: Any) -> np.dtype[Any]:
    if isinstance(described, str):
        return np.dtype(described)
    if isinstance(described, list):
        return np.dtype((_parse_dtype(described[0]), tuple(described[1])))
    if "module" in described:
        return _find_extension(described["module"], described["name"])
    fields: Any = dict(described, formats=[_parse_dtype(part) for part in described["formats"]])
    aligned = fields.pop("aligned")
    found: np.dtype[Any] = np.dtype(fields, align=aligned)
    return found


def _find_extension(module: str, name: str) -> np.dtype[Any]:
    if module in _KNOWN_EXTENSIONS:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    scalar = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if not isinstance(scalar, type) or not issubclass(scalar, np.generic):
        raise MissingExtensionError(
            f"cannot use dtype {module}.{name}: this process has not loaded it. Install {module} on every "
            "host, and import it first"
        )
    return np.dtype(scalar)


def check_dtype(dtype: npt.DTypeLike, advice: str = "") -> np.dtype[Any]:
    """Convert `dtype` to a `numpy.dtype`; raise `UsageError` if it is invalid or contains Python objects.

    `advice` is appended to the message about Python objects.
    """
    try:
        found = np.dtype(dtype)
    except (TypeError, ValueError) as error:
        raise UsageError(f"numpy does not accept dtype {dtype!r}: {error}") from None
    if found.hasobject:
        raise UsageError(
            f"{found!r} contains Python objects, which other processes cannot use. "
            f"Use a dtype of fixed size, such as 'S20' or 'U20' for text{advice}"
        )
    return found


def check_shape(shape: ShapeLike) -> tuple[int, ...]:
    """Convert `shape` to a tuple of non-negative integers."""
    if isinstance(shape, np.ndarray) and shape.ndim:
        raise UsageError(
            f"shape is an array of shape {shape.shape}. To share its values, use node.from_array(). To "
            "create an array with the same shape, pass its .shape"
        )
    try:
        sizes = (
            (operator.index(shape),)
            if isinstance(shape, SupportsIndex)
            else tuple(map(operator.index, shape))
        )
    except TypeError:
        raise UsageError(
            f"shape is {short_repr(shape)}. Pass an integer or a tuple of integers. To share existing "
            "values, use node.from_array()"
        ) from None
    if any(size < 0 for size in sizes):
        raise UsageError(f"shape is {short_repr(sizes)}. Sizes must not be negative")
    if len(sizes) > MAX_DIMENSIONS:
        raise UsageError(
            f"shape {short_repr(sizes)} has {len(sizes)} dimensions, but numpy allows only {MAX_DIMENSIONS}"
        )
    return sizes
