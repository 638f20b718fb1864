"""What rank 0 and the other ranks tell each other about the state of a parallel call."""

import enum
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

#: A value: a `pickling.Reference`, the pickle of an atom, or None for a variable that does not exist.
type Value = int | tuple[int, int] | bytes | None
#: A part of a pickle: its bytes, its position among the large ones of the message, or else the number of an
#: earlier entry and its position there.
type Part = bytearray | int | tuple[int, int]


class Definition(msgspec.Struct, array_like=True, gc=False):
    """A new entry of the catalog."""

    number: int
    #: A position in `kinds.ALL`.
    kind: int
    label: str
    parts: list[Part]
    #: See `opaque`: the holder and name of the variable that has the leaves, and their descriptions.
    leaves: tuple[int, str, list[str]] | None


class Fallback(enum.IntEnum):
    """What a rank does with a variable whose value it cannot rebuild."""

    FAIL = 0
    #: The function assigns the variable, so it may not need its value.
    KEEP = 1
    #: The function may not use the variable at all.
    DELETE = 2


class Assignment(msgspec.Struct, array_like=True, gc=False):
    """A variable whose value is new."""

    holder: int
    name: str
    value: Value
    fallback: Fallback


class Call(msgspec.Struct, array_like=True, gc=False, omit_defaults=True):
    """The function and its arguments, and all changes since the last call."""

    given: list[Value]
    #: The encoded numbers of the entries that the function must not change, and of those with caches.
    watched: bytes
    assignments: Sequence[Assignment] = ()
    definitions: Sequence[Definition] = ()
    dropped: Sequence[int] = ()
    #: The pickle of the arguments for `settings.receive`.
    settings: bytes = b""
    #: See `streams`.
    keys: dict[str, bytes] | None = None
    #: The pickle of an `items.Layout`.
    items: bytes = b""


#: An encoded `Call`, and the large parts of its definitions.
type Message = tuple[bytes, list[Any]]


class Event(enum.IntEnum):
    """What a function can do that rank 0 must know of."""

    ASSIGNED = 0
    CHANGED_COPY = 1
    FILLED_CACHE = 2
    DREW_NUMBERS = 3
    CACHED_GENERATOR = 4


class Note(NamedTuple):
    """An event, with the number of its entry, and the name of its variable or generator, or a seed."""

    event: Event
    number: int = 0
    name: str = ""
