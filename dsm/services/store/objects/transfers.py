"""One-sided gets, puts and atomic operations.

`dsm.services.store.objects.scheduler` runs them in the background, in order for each object.
"""

import struct
from concurrent.futures import Future
from typing import Any, SupportsIndex

from dsm.base.arguments import check_int64
from dsm.base.limits import OBJECT_PIECE_BYTES
from dsm.errors import UsageError
from dsm.services.protocol.store.cache import Steps
from dsm.services.protocol.wire.store.objects import AccessObject, Action
from dsm.services.store.objects.handles import ObjectHandle
from dsm.services.store.objects.memory import HEADER, byte_view
from dsm.services.store.objects.runner import ObjectRunner
from dsm.services.store.objects.scheduler import scheduler
from dsm.services.store.objects.session import ObjectReference, references_to

NOTHING = memoryview(bytearray())


def access(
    reference: ObjectReference, action: Action, offset: int, source: bytes | memoryview, target: memoryview
) -> Steps[None]:
    """Like `ObjectMemory.access`, but go through the store if this process does not have the memory."""
    if reference.memory is not None:
        reference.memory.access(action, offset, source, target)
        return
    number, timeout = reference.record.number, reference.session.timeout
    length = len(source if action == "put" else target)
    for start in range(0, length, OBJECT_PIECE_BYTES):
        piece, count = slice(start, start + OBJECT_PIECE_BYTES), min(OBJECT_PIECE_BYTES, length - start)
        target[piece] = yield AccessObject(
            number, action, offset + start, count, bytes(source[piece]), timeout, reference.session.proof
        )


def _sized(buffer: Any, what: str, handle: ObjectHandle) -> memoryview:
    view = byte_view(buffer, what)
    if len(view) != handle.length:
        raise UsageError(
            f"{what} has {len(view)} bytes, but the handle has {handle.length}. Slice one of them; handles "
            "are sliced in bytes"
        )
    return view


class TransferCalls[F](ObjectRunner):
    """The one-sided methods of nodes and clients.  `F` is the type of future that they return."""

    def get(self, handle: ObjectHandle | str, into: Any = None) -> F:
        """Start copying the bytes that a handle refers to into this process.

        Parameters
        ----------
        handle
            From `DataObject.handle`, in any process.
        into
            A writable, C-contiguous array or buffer of ``len(handle)`` bytes; by default, a new bytearray.

        Returns
        -------
        Future
            Its result is `into`.  It raises `ClosedError` if the object was freed.
        """
        handle = ObjectHandle.parse(handle)
        if into is not None and _sized(into, "into", handle).readonly:
            raise UsageError("cannot copy into a read-only buffer. Pass a bytearray or a writable array")
        return self._transfer(handle, "get", b"", into)

    def put(self, handle: ObjectHandle | str, data: Any) -> F:
        """Start copying `data`, a C-contiguous array or buffer of ``len(handle)`` bytes, into an object.

        Do not change `data` until the returned future is done.
        """
        handle = ObjectHandle.parse(handle)
        return self._transfer(handle, "put", _sized(data, "data", handle))

    def fetch_add(self, handle: ObjectHandle | str, value: SupportsIndex = 1) -> F:
        """Atomically add to the int64 in an aligned 8-byte window.  Return a future for the old value."""
        operand = struct.pack("<q", check_int64(value, "value"))
        return self._transfer(ObjectHandle.parse(handle), "fetch_add", operand)

    def compare_exchange(
        self, handle: ObjectHandle | str, expected: SupportsIndex, desired: SupportsIndex
    ) -> F:
        """Atomically replace the int64 in an aligned window of 8 bytes if it equals `expected`.

        Return a future whose result is True if the value was replaced, as in `Atomic.compare_exchange`.
        """
        operands = struct.pack("<qq", check_int64(expected, "expected"), check_int64(desired, "desired"))
        return self._transfer(ObjectHandle.parse(handle), "compare_exchange", operands)

    def _transfer(
        self, handle: ObjectHandle, action: Action, source: bytes | memoryview, into: Any = None
    ) -> F:
        future: Future[Any] = Future()
        public = self._public_future(future)
        steps = self._transfer_steps(handle, action, source, into, references_to(handle.number))
        scheduler.submit(handle.number, future, lambda: self._run_blocking(steps))
        return public

    def _public_future(self, future: Future[Any]) -> F:
        return future  # type: ignore[return-value]

    def _transfer_steps(
        self, handle: ObjectHandle, action: Action, source: bytes | memoryview, into: Any, _kept: object
    ) -> Steps[Any]:
        """Run an operation.  `_kept` keeps the object alive even if the caller releases it meanwhile."""
        reference = yield from self._object_session().hold(handle.number)
        if handle.offset + handle.length > reference.record.size:
            raise UsageError(
                f"cannot use {handle}: it extends past the end of the object. Use a handle from handle()"
            )
        if action != "get" and handle.offset < HEADER.size:
            raise UsageError("cannot write to an object's header. Use resize() to change the sizes")
        if action == "put":
            return (yield from access(reference, action, handle.offset, source, NOTHING))
        if action != "get" and (handle.length != 8 or (handle.offset - reference.record.border) % 8):
            raise UsageError(
                f"{action} needs an aligned window of 8 bytes. Pass handle[8 * i : 8 * i + 8] of the data. "
                "If you resize the metadata, change its size by a multiple of 8 to keep the data aligned"
            )
        into = bytearray(handle.length) if into is None else into
        yield from access(reference, action, handle.offset, source, byte_view(into, "into"))
        if action == "compare_exchange":
            return into == source[:8]
        return into if action == "get" else int.from_bytes(into, "little", signed=True)
