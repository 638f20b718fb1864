"""Describes an object's data: one array, or named arrays, strings and Arrow tables.

The *schema* is an `ObjectSchema` as JSON.  It can come from a file or a remote client, so reading it never
unpickles anything or accepts a dtype with Python objects.
"""

import importlib
import json
import math
import sys
from collections.abc import Mapping
from typing import Any, Literal

import msgspec
import numpy as np

from dsm.base.arguments import short_repr
from dsm.base.dtypes import MissingExtensionError, check_dtype, check_shape, decode_dtype, encode_dtype
from dsm.base.masks import unmasked_array
from dsm.errors import UsageError
from dsm.services.protocol.wire.store.framing import Natural
from dsm.services.protocol.wire.store.objects import ALIGNMENT
from dsm.services.store.objects.memory import byte_view


class ObjectField(msgspec.Struct, frozen=True):
    """A value in the data section.  All kinds but ``"array"`` are stored as arrays of bytes."""

    kind: Literal["array", "bytes", "text", "strings", "arrow"]
    dtype: str
    shape: tuple[Natural, ...]
    offset: Natural = 0


class ObjectSchema(msgspec.Struct, frozen=True):
    """Describes the data section, both as a single array and as named fields."""

    array: ObjectField
    fields: dict[str, ObjectField]


def array_schema(shape: Any, dtype: Any, fields: dict[str, ObjectField] | None = None) -> tuple[bytes, int]:
    """Return the schema of an array, and its size in bytes."""
    sizes, found = check_shape(shape), check_dtype(dtype)
    schema = ObjectSchema(ObjectField("array", encode_dtype(found), sizes), fields or {})
    return msgspec.json.encode(schema), math.prod(sizes) * found.itemsize


def pack(values: Mapping[str, Any]) -> tuple[bytes, int, list[tuple[int, memoryview]]]:
    """Lay out named values; return their schema, their total size, and each value's offset and bytes."""
    if not isinstance(values, Mapping) or not all(isinstance(name, str) for name in values):
        raise UsageError(f"fields is {short_repr(values)}. Pass a dict whose keys are strings")
    fields, parts, end = {}, [], 0
    for name, value in values.items():
        try:
            kind, stored = _encode(value)
            array = np.asarray(stored, order="C") if kind == "array" else np.frombuffer(stored, "u1")
            dtype = encode_dtype(check_dtype(array.dtype))
        except ValueError as error:
            raise UsageError(f"cannot pack field {name!r}: {error}") from None
        offset = end + -end % ALIGNMENT
        fields[name] = ObjectField(kind, dtype, array.shape, offset)
        parts.append((offset, byte_view(array, f"field {name!r}")))
        end = offset + array.nbytes
    return *array_schema(end, "u1", fields), parts


def _encode(value: Any) -> tuple[Any, Any]:
    if isinstance(value, str):
        return "text", value.encode()
    if isinstance(value, bytes | bytearray):
        return "bytes", value
    if isinstance(value, list | tuple) and all(isinstance(each, str) for each in value):
        return "strings", json.dumps(value).encode()
    arrow = sys.modules.get("pyarrow")
    if arrow is not None and isinstance(value, arrow.Table | arrow.RecordBatch):
        sink = arrow.BufferOutputStream()
        with arrow.ipc.new_stream(sink, value.schema) as writer:
            writer.write(value)
        return "arrow", sink.getvalue()
    if isinstance(value, np.ma.MaskedArray):
        raise ValueError("its mask would be lost. Pass the data and the mask as two fields")
    array = unmasked_array(value, "use its value")
    has_strings = isinstance(value, list | tuple) and array.dtype.kind in "SU"
    if has_strings and array.tolist() != np.asarray(value, object).tolist():
        raise ValueError("an array of strings would change some of its items. Pass them as separate fields")
    return "array", array


def _damaged(error: Exception) -> UsageError:
    return UsageError(f"cannot read the object: its schema or a field is invalid ({error}). Create it again")


def decode_schema(schema: bytes) -> ObjectSchema:
    """Decode a schema."""
    try:
        return msgspec.json.decode(schema, type=ObjectSchema)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise _damaged(error) from None


def read(field: ObjectField, data: np.ndarray[Any, Any], whole: bool = False) -> Any:
    """Return a field's value.  With `whole`, adjust the array's shape if the data section was resized."""
    try:
        dtype, shape = check_dtype(decode_dtype(field.dtype)), field.shape
        if whole and math.prod(shape) * dtype.itemsize != len(data):
            items, row = len(data) // dtype.itemsize, math.prod(shape[1:])
            shape = (items // row, *shape[1:]) if row and not items % row else (items,)
        if field.offset + math.prod(shape) * dtype.itemsize > len(data):
            raise ValueError("the field extends past the end of the data")
        return _DECODERS[field.kind](np.ndarray(shape, dtype, data[field.offset :]))
    except MissingExtensionError:
        raise
    except ImportError:
        raise UsageError("cannot read an Arrow table without pyarrow. Install dsm's 'arrow' extra") from None
    except (ValueError, TypeError, LookupError, ArithmeticError, RecursionError, SyntaxError) as error:
        raise _damaged(error) from None


def _arrow_table(array: np.ndarray[Any, Any]) -> Any:
    arrow = importlib.import_module("pyarrow")
    table = arrow.ipc.open_stream(arrow.py_buffer(array)).read_all()
    table.validate(full=True)
    return table


_DECODERS: dict[str, Any] = {
    "array": lambda array: array,
    "bytes": lambda array: array.tobytes(),
    "text": lambda array: array.tobytes().decode(),
    "strings": lambda array: json.loads(array.tobytes()),
    "arrow": _arrow_table,
}
