"""Reads and writes the header of a .npy file, in versions 1.0, 2.0 and 3.0.

numpy has no public functions for version 3.0, which field names outside Latin-1 need.

The format cannot describe extension dtypes such as bfloat16, so dsm adds its own description in a comment.
`numpy.load` ignores the comment.  It finds the dtype by name or, failing that, returns opaque items.
"""

import io
import math
import os
import re
import stat
import warnings
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.format import MAGIC_PREFIX, descr_to_dtype, dtype_to_descr, read_array_header_2_0

from dsm.base.dtypes import MissingExtensionError, decode_dtype, encode_dtype, is_extension
from dsm.errors import UsageError

#: Version -> size of the length field in bytes, and encoding of the text.
_VERSIONS = {b"\1\0": (2, "latin1"), b"\2\0": (4, "latin1"), b"\3\0": (4, "utf8")}
_ALIGNMENT = 64
_MAX_TEXT_BYTES = 1 << 20
_DTYPE_COMMENT = re.compile(r"# dtype: ([^#]*) #\s*$")
_RESTORE = "Restore the file, or save the array again"


class NpyHeader(NamedTuple):
    """Describes the array in a .npy file."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    #: ``"C"`` or ``"F"``.
    order: str
    #: Position of the first item in the file.
    offset: int

    @property
    def nbytes(self) -> int:
        """Size of the data in bytes."""
        return math.prod(self.shape) * self.dtype.itemsize


def _describe(dtype: np.dtype[Any]) -> tuple[object, str]:
    """Return the header's ``descr``, and the comment that follows its dictionary."""
    if _contains_extension(dtype):
        text = encode_dtype(dtype).replace("#", r"\u0023")
        is_registered = np.sctypeDict.get(dtype.name) is dtype.type and not dtype.names
        return dtype.name if is_registered else f"|V{dtype.itemsize}", f" # dtype: {text} #"
    try:
        descr = dtype_to_descr(dtype)
    except ValueError:
        descr = None
    if descr is None or descr_to_dtype(descr) != dtype:
        raise UsageError(
            f"cannot save dtype {dtype}: the .npy format cannot describe it. Convert the array to a "
            "built-in dtype whose fields are in order and do not overlap"
        )
    return descr, ""


def _contains_extension(dtype: np.dtype[Any]) -> bool:
    return is_extension(dtype) or any(_contains_extension(dtype[name].base) for name in dtype.names or ())


def encode_header(array: np.ndarray[Any, Any]) -> bytes:
    """Return the header for an array, in the oldest version that can describe it."""
    descr, comment = _describe(array.dtype)
    text = f"{{'descr': {descr!r}, 'fortran_order': {array.flags.fnc}, 'shape': {array.shape}, }}{comment}"
    version = b"\3\0" if max(text) > "\xff" else b"\1\0" if len(text) + _ALIGNMENT < 1 << 16 else b"\2\0"
    width, encoding = _VERSIONS[version]
    data = text.encode(encoding)
    data += b" " * (-(len(MAGIC_PREFIX + version + data) + width + 1) % _ALIGNMENT) + b"\n"
    return MAGIC_PREFIX + version + len(data).to_bytes(width, "little") + data


def read_header(fd: int, path: str) -> NpyHeader:
    """Return the header of an open file; raise `UsageError` unless the file holds a complete array."""

    def invalid(why: str, advice: str = _RESTORE) -> UsageError:
        return UsageError(f"cannot load {path!r}: {why}. {advice}")

    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode):
        raise invalid("it is not a regular file", "Pass the path of a .npy file")
    start = os.pread(fd, 12, 0)
    if start.startswith(b"PK"):
        raise invalid("it is a .npz archive", "Unzip it, or use node.from_array(name, np.load(path)[key])")
    if not MAGIC_PREFIX.startswith(start[:6]):
        kind = "a pickle, not" if start.startswith(b"\x80") else "not"
        raise invalid(f"it is {kind} a .npy file", "Pass a file that node.save() or np.save() wrote")
    if len(start) < 12:
        raise invalid("its header is truncated")
    if start[6:8] not in _VERSIONS:
        raise invalid(f"its format version {start[6]}.{start[7]} is unknown", "Use versions 1.0 to 3.0")
    width, encoding = _VERSIONS[start[6:8]]
    length = int.from_bytes(start[8 : 8 + width], "little")
    offset = 8 + width + length
    if offset > status.st_size:
        raise invalid("its header is truncated")
    if length > _MAX_TEXT_BYTES:
        raise invalid(f"its header is longer than {_MAX_TEXT_BYTES} bytes", "Use a dtype with fewer fields")
    try:
        header = _parse(os.pread(fd, length, 8 + width).decode(encoding), offset)
    except MissingExtensionError:
        raise
    except Exception:  # numpy passes on the errors of Python's tokenizer and parser
        raise invalid("its header is malformed") from None
    if header.dtype.hasobject:
        raise invalid("it contains pickled Python objects", "Save the array with a dtype of fixed size")
    if offset + header.nbytes > status.st_size:
        raise invalid(f"it is truncated to {status.st_size} of {offset + header.nbytes} bytes")
    return header


def _parse(text: str, offset: int) -> NpyHeader:
    """Let numpy parse the text.  With escapes, a header of any version is one of version 2.0."""
    comment = _DTYPE_COMMENT.search(text)
    # This comes first, because it imports the dtype that numpy looks up.
    extension = decode_dtype(comment[1]) if comment else None
    data = text.encode("latin1", "backslashreplace")
    with warnings.catch_warnings(action="ignore"):  # about files from Python 2
        shape, is_fortran, dtype = read_array_header_2_0(
            io.BytesIO(len(data).to_bytes(4, "little") + data), len(data)
        )
    if any(type(size) is not int or size < 0 for size in shape):
        raise ValueError(shape)
    return NpyHeader(shape, dtype if extension is None else extension, "F" if is_fortran else "C", offset)
