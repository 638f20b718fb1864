"""`LeaseHandle`: the base class of the objects through which programs use leases.

Mapped leases (`dsm.services.worker.leases.lease`) and server leases (`dsm.client.lease`) derive from it, and
add access to the bytes.
"""

import operator
from typing import Any

from dsm.errors import NotPermittedError, UsageError
from dsm.services.protocol.leases.lease_token import show_id, token_of


class LeaseHandle:
    """Holds a lease's id, its size, and the keys with which it was taken or opened.

    Parameters
    ----------
    identity
        The lease's id.
    key, read_key
        The write key and the read key, at least one of which is not None.
    nbytes
        The lease's size in bytes.
    """

    def __init__(self, identity: bytes, key: bytes | None, read_key: bytes | None, nbytes: int) -> None:
        self._id = identity
        self._key = key
        self._read_key = read_key
        self._nbytes = nbytes

    @property
    def key(self) -> bytes | None:
        """The write key, which also permits renewing and releasing.  None if opened with the read key."""
        return self._key

    @property
    def read_key(self) -> bytes | None:
        """The read key; None if the handle was opened with the write key."""
        return self._read_key

    @property
    def token(self) -> str | None:
        """The id and the write key as text, for processes that may write; None without that key."""
        return None if self._key is None else token_of(self._id, self._key)

    @property
    def read_token(self) -> str | None:
        """The id and the read key as text, for processes that may only read; None without that key."""
        return None if self._read_key is None else token_of(self._id, self._read_key)

    @property
    def nbytes(self) -> int:
        """The requested size in bytes."""
        return self._nbytes

    @property
    def writable(self) -> bool:
        """Whether this handle can write, renew and release."""
        return self._key is not None

    @property
    def expires_in(self) -> float:
        """Seconds until the lease expires; 0.0 once it has ended."""
        raise NotImplementedError

    @property
    def expired(self) -> bool:
        """Whether the lease has ended, as far as this handle knows."""
        return self.expires_in == 0.0

    @property
    def _best_key(self) -> bytes:
        """The write key if this handle has it, else the read key."""
        key = self._key if self._key is not None else self._read_key
        assert key is not None
        return key

    def _need_write_key(self, done: str) -> None:
        if self._key is None:
            raise NotPermittedError(
                f"lease {show_id(self._id)} cannot be {done}: that requires its write key, and this handle "
                "has only the read key; open it with Lease.token, not Lease.read_token"
            )

    def _range(self, offset: Any, n: Any) -> tuple[int, int]:
        """Check a byte range and return its start and length.  If `n` is None, use the rest of the lease."""
        try:
            if isinstance(offset, bool) or isinstance(n, bool):
                raise TypeError
            first = operator.index(offset)
            count = max(0, self._nbytes - first) if n is None else operator.index(n)
        except TypeError:
            first = count = -1
        if first < 0 or count < 0 or first + count > self._nbytes:
            raise UsageError(
                f"cannot access {'the' if n is None else _shown(n)} bytes at offset {_shown(offset)}: "
                f"they are not in {self!r}"
            )
        return first, count


def _shown(value: Any) -> str:
    """Format an argument for an error message: the value of an ordinary integer, otherwise just its type."""
    if isinstance(value, int) and abs(value) < 1 << 70:
        return repr(value)
    return f"<{type(value).__name__}>"
