"""`ObjectHandle`, which names a range of bytes in a data object."""

import re
from dataclasses import dataclass, replace

from dsm.base.arguments import as_integer, check_count, short_repr
from dsm.base.public import public
from dsm.errors import UsageError

_TEXT = re.compile(r"dsm-object:([0-9a-f]{1,16}):(\d{1,9}|-):(\d{1,19}|-):(\d{1,19})\+(\d{1,19})")


@public
@dataclass(frozen=True)
class ObjectHandle:
    """A range of bytes in an object, for one-sided operations.  It does not keep the object alive.

    ``handle[a:b]`` returns a *window*: a handle to bytes ``a`` to ``b`` of the range.  Send a handle to
    another process as a pickle or as ``str(handle)``.

    Attributes
    ----------
    number
        Identifies the object.
    node, region
        Where the object was allocated.  A wrapped object has no region, and a remote client has no node.
    offset, length
        The range in bytes, counted from the start of the object's header.
    """

    number: int
    node: int | None
    region: int | None
    offset: int
    length: int

    def __post_init__(self) -> None:
        for name in ("number", "offset", "length"):
            check_count(getattr(self, name), f"the handle's {name}", 0, 2**63 - 1)

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, window: slice) -> ObjectHandle:
        if not isinstance(window, slice) or window.step not in (None, 1):
            raise UsageError(f"cannot index a handle with {short_repr(window)}. Use handle[start:stop]")
        start, stop = self._position(window.start, 0), self._position(window.stop, self.length)
        if not 0 <= start <= stop <= self.length:
            raise UsageError(
                f"cannot take bytes {start} to {stop} of a handle with {self.length} bytes. Use a window "
                "inside it"
            )
        return replace(self, offset=self.offset + start, length=stop - start)

    def _position(self, bound: object, default: int) -> int:
        position = default if bound is None else as_integer(bound, "the window's bound", "Pass an integer")
        return position + self.length if position < 0 else position

    def __str__(self) -> str:
        node, region = ("-" if each is None else each for each in (self.node, self.region))
        return f"dsm-object:{self.number:x}:{node}:{region}:{self.offset}+{self.length}"

    @classmethod
    def parse(cls, handle: ObjectHandle | str) -> ObjectHandle:
        """Convert ``str(handle)`` back to a handle.  If passed an `ObjectHandle`, return it unchanged."""
        if isinstance(handle, ObjectHandle):
            return handle
        match = _TEXT.fullmatch(handle) if isinstance(handle, str) else None
        if match is None:
            raise UsageError(f"{short_repr(handle)} is not a handle. Pass obj.handle(), or str() of a handle")
        node, region = (None if each == "-" else int(each) for each in match.group(2, 3))
        return cls(int(match[1], 16), node, region, int(match[4]), int(match[5]))
