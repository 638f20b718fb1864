"""The bytes of an object in this process: header, metadata, data and spare capacity, in that order."""

import struct
import threading
from typing import Any, Final, Protocol

from dsm.base.masks import check_unmasked
from dsm.errors import NotPermittedError, UsageError
from dsm.services.protocol.wire.store.objects import Action, ObjectBlock, ObjectRecord

#: CRC-32 of the tag, size of the metadata, whether the metadata is JSON, size of the data.
HEADER: Final = struct.Struct("<IH?xQ")


def byte_view(buffer: Any, what: str) -> memoryview:
    """Return the bytes of a contiguous array or buffer, without copying them."""
    check_unmasked(buffer, f"use {what}")
    try:
        if hasattr(buffer, "__array_interface__") and hasattr(buffer, "flags") and buffer.flags.c_contiguous:
            # memoryview rejects some dtypes, such as dates, and subclasses may reject the view.
            buffer = buffer.__array__().reshape(-1).view("u1")
        view = memoryview(buffer)
        return view.cast("B") if view.nbytes else memoryview(bytearray())
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"cannot use {what} as bytes: {error}. Pass a C-contiguous array or buffer"
        ) from None


class ObjectMemory:
    """An object in private memory.  A wrapped object has its data in `adopted` and the rest in `first`.

    If `refusal` is not empty, the adopted data is read-only, and a write fails with that message.
    """

    def __init__(self, first: memoryview, adopted: memoryview | None = None, refusal: str = "") -> None:
        self._first = first
        self._adopted = adopted.toreadonly() if adopted is not None and refusal else adopted
        self._refusal = refusal or "cannot change the object: it wraps read-only memory. Use a deep copy"
        self._mutex = threading.Lock()

    def view(self, offset: int, length: int) -> memoryview:
        """Return a range of the object."""
        part = self._first
        if self._adopted is not None and length and offset >= len(part):
            part, offset = self._adopted, offset - len(part)
        if offset + length > len(part):
            raise UsageError("cannot use this range: it is not inside a section. Use a handle from handle()")
        return part[offset : offset + length]

    def access(self, action: Action, offset: int, source: bytes | memoryview, target: memoryview) -> None:
        """Carry out a one-sided operation.  `source` has the data or operands; `target` gets the result."""
        view = self.view(offset, len(source if action == "put" else target))
        if action == "get":
            self._copy(target, view, write=False)
        elif view.readonly:
            raise NotPermittedError(self._refusal)
        elif action == "put":
            self._copy(view, memoryview(source), write=True)
        else:
            operands = struct.unpack(f"<{len(source) // 8}Q", source)
            target[:] = self._atomic(action, view, operands).to_bytes(8, "little")
        if action != "get":
            self.protect()

    def protect(self) -> None:
        """Wait until the backups have this node's writes to the object.  Private memory has no backups."""

    def _copy(self, target: memoryview, source: memoryview, write: bool) -> None:
        target[:] = source

    def _atomic(self, action: Action, word: memoryview, operands: tuple[int, ...]) -> int:
        cell = word.cast("Q")
        with self._mutex:
            old = cell[0]
            if action == "fetch_add":
                cell[0] = (old + operands[0]) % 2**64
            elif old == operands[0]:
                cell[0] = operands[1]
        return old


class ClusterMemory(Protocol):
    """Access to shared memory, for workers but not remote clients.  `ObjectHeaps` provides it."""

    @property
    def registrations(self) -> Any: ...
    def proof(self, session: int) -> bytes: ...
    def refusal(self, data: memoryview) -> str: ...
    def heap(self, number: int) -> Any: ...
    def register_with(self, heap: int, functions: Any) -> None: ...
    def allocate(self, heap: int, nbytes: int) -> tuple[ObjectBlock, bool]: ...
    def allocate_zeros(self, heap: int, nbytes: int) -> ObjectBlock: ...
    def zero(self, block: ObjectBlock, fresh: bool) -> None: ...
    def map(self, record: ObjectRecord) -> ObjectMemory: ...
