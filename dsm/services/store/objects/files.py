"""The file format of data objects, which docs/internals/store.md specifies."""

import contextlib
import os
import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import BinaryIO, Final

from dsm.base.limits import MAX_NAME_BYTES, MAX_OBJECT_SCHEMA_BYTES, OBJECT_PIECE_BYTES
from dsm.errors import UsageError
from dsm.services.store.objects.memory import HEADER
from dsm.system.files.replacement import Replacement

_MAGIC: Final = b"\x89DSMOBJ\n"
_VERSION: Final = 1
#: Magic, version, length of the tag, length of the schema.
_PREFIX: Final = struct.Struct("<8sHHI")
_CRC_BYTES: Final = 4


def pieces(view: memoryview) -> Iterator[memoryview]:
    """Split a view into pieces that are small enough to copy one at a time."""
    return (view[start : start + OBJECT_PIECE_BYTES] for start in range(0, len(view), OBJECT_PIECE_BYTES))


def write_file(path: str | os.PathLike[str], tag: str, schema: bytes, sections: Iterable[memoryview]) -> None:
    """Write an object.  An existing file is replaced only once the new file is on disk."""
    start = _PREFIX.pack(_MAGIC, _VERSION, len(tag.encode()), len(schema)) + tag.encode() + schema
    with contextlib.closing(Replacement(os.path.expanduser(os.fsdecode(path)))) as temporary:
        with open(temporary.fd, "wb", closefd=False) as file:
            crc = 0
            for section in (memoryview(start), *sections):
                for data in map(bytes, pieces(section)):  # a copy, because other processes may be writing
                    file.write(data)
                    crc = zlib.crc32(data, crc)
            file.write(crc.to_bytes(_CRC_BYTES, "little"))
        temporary.commit()


class ObjectFile:
    """Reads everything before a file's data section first, so that the caller can allocate the object."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._crc = 0
        magic, version, tag_size, schema_size = _PREFIX.unpack(self._read(_PREFIX.size))
        if magic != _MAGIC:
            raise self._invalid("it is not a data object", "Pass a file that save() wrote")
        if version != _VERSION:
            raise self._invalid(f"it has format version {version}, not {_VERSION}", "Upgrade dsm")
        if tag_size > MAX_NAME_BYTES or schema_size > MAX_OBJECT_SCHEMA_BYTES:
            raise self._invalid("its tag or schema is too long")
        self.tag = self._read(tag_size).decode(errors="replace")
        self.schema = self._read(schema_size)
        _, meta_size, self.is_json, self.data_size = HEADER.unpack(self._read(HEADER.size))
        self.metadata = self._read(meta_size)
        if file.tell() + self.data_size + _CRC_BYTES != os.fstat(file.fileno()).st_size:
            raise self._invalid("its size does not match its header")

    def read_data(self, target: memoryview) -> None:
        """Read the data, and verify the checksum."""
        for piece in pieces(target):
            piece[:] = self._read(len(piece))
        if self._file.read(_CRC_BYTES) != self._crc.to_bytes(_CRC_BYTES, "little"):
            raise self._invalid("its checksum is wrong")

    def _read(self, count: int) -> bytes:
        data = self._file.read(count)
        if len(data) < count:
            raise self._invalid("it is truncated")
        self._crc = zlib.crc32(data, self._crc)
        return data

    def _invalid(self, why: str, advice: str = "Restore the file, or save the object again") -> UsageError:
        return UsageError(f"cannot load {self._file.name!r}: {why}. {advice}")
