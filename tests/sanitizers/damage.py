"""Turns a valid message into one that is truncated, oversized or out of range.

Nothing here knows a kind of message, so new kinds and fields are damaged too.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import msgspec

from dsm.protocol.wire.header import HEADER_BYTES, LENGTH_LIMITS

#: The offsets and sizes of flags, node, region, count, request, round, page and value.  Counts and pages
#: index memory, so they occur more often.
_FIELDS = ((5, 1), (6, 2), (16, 4), (20, 4), (20, 4), (24, 4), (28, 4), (32, 8), (32, 8), (40, 8))
_LENGTH_FIELDS = ((20, 4), (24, 4))
_FAMILY, _KIND, _LENGTH = 3, 4, slice(12, 16)
#: More than a link's buffer holds.
_MOST_BYTES = 300_000


def number(random: Random, old: int, bits: int) -> int:
    """Return a number near `old`, or near a limit that C may have."""
    power = 1 << random.randrange(bits)
    near = random.choice((old, old + power, power, power, 1 << bits, random.randrange(128)))
    return (near + random.randint(-2, 2)) % (1 << bits)


def _change_number(random: Random, data: bytearray, at: int, size: int) -> None:
    field = slice(at, at + size)
    data[field] = number(random, int.from_bytes(data[field], "little"), 8 * size).to_bytes(size, "little")


def _resized(random: Random, old, filler, most: int):
    """Cut a sequence, or extend it with itself or with `filler`."""
    change = random.choice((1, 2, 4, 8, 16, random.randint(1, len(old) + 1)))
    length = random.choice((len(old) - change, len(old) - change, len(old) + change, 2 * len(old), most))
    length = min(max(length, 0), most)
    more = random.choice((old, filler)) or filler
    return (old + more * (length // len(more) + 1))[:length]


def damaged_bytes(random: Random, old: bytes, most: int = _MOST_BYTES) -> bytes:
    """Change the length, or a number.  Most structure is at the two ends."""
    size = random.choice((1, 2, 2, 4, 8))
    if len(old) < size or random.random() < 0.4:
        return _resized(random, old, random.choice((b"\0", b"\xff")), most)
    data, places = bytearray(old), range(0, len(old) - size + 1, size)
    places = random.choice((places, places[: 32 // size], places[: 32 // size], places[-2:]))
    _change_number(random, data, random.choice(places), size)
    return bytes(data)


def _leaves(tree):
    """Yield (container, key) for everything in a decoded payload that can be damaged."""
    for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
        if isinstance(value, int | list):
            yield tree, key
        elif isinstance(value, bytes):
            yield from [(tree, key)] * 4  # C reads these
        if isinstance(value, list | dict):
            yield from _leaves(value)


def _damaged_payload(random: Random, old: bytes, most: int) -> bytes:
    """Keep MessagePack decodable, so that the damage gets past Python's decoder."""
    try:
        tree = msgspec.msgpack.decode(old)
    except msgspec.DecodeError, UnicodeError, TypeError:
        tree = None
    leaves = list(_leaves(tree)) if isinstance(tree, list | dict) else []
    if not leaves:
        return damaged_bytes(random, old, most)
    container, key = random.choice(leaves)
    value = container[key]
    if isinstance(value, bool):
        container[key] = not value
    elif isinstance(value, int):
        container[key] = random.choice((-1, *(number(random, value, bits) for bits in (8, 16, 32, 64))))
    elif isinstance(value, list):
        container[key] = _resized(random, value, [0], 1100)
    else:
        container[key] = damaged_bytes(random, value)
    return msgspec.msgpack.encode(tree)[:most]


class _Draft:
    """A message, and the ways to change it."""

    def __init__(self, random: Random, message: bytes, field: tuple[int, int]) -> None:
        self._random, self._field = random, field
        self._header, self._payload = bytearray(message[:HEADER_BYTES]), message[HEADER_BYTES:]

    @property
    def _most(self) -> int:
        return min(LENGTH_LIMITS[self._header[_FAMILY] << 8 | self._header[_KIND]], _MOST_BYTES)

    def kind(self) -> None:
        family = self._header[_FAMILY]
        self._header[_KIND] = self._random.choice([key & 0xFF for key in LENGTH_LIMITS if key >> 8 == family])

    def field(self) -> None:
        _change_number(self._random, self._header, *self._field)

    def contents(self) -> None:
        self._payload = _damaged_payload(self._random, self._payload, self._most)

    def length(self) -> None:
        self._payload = _resized(self._random, self._payload, b"\0", self._most)

    def length_and_field(self) -> None:
        """A field that has the length of a part stays consistent."""
        (at, size), before = self._random.choice(_LENGTH_FIELDS), len(self._payload)
        self.length()
        value = int.from_bytes(self._header[at : at + size], "little") + len(self._payload) - before
        self._header[at : at + size] = (value % (1 << 8 * size)).to_bytes(size, "little")

    def encode(self) -> bytes:
        payload = self._payload[: self._most]
        self._header[_LENGTH] = len(payload).to_bytes(4, "little")
        return bytes(self._header) + payload


_HEADER_CHANGES = [_Draft.kind, *[_Draft.field] * 6]
_PAYLOAD_CHANGES = [*[_Draft.contents] * 4, _Draft.length, _Draft.length, _Draft.length_and_field]


def damaged_copies(random: Random, message: bytes, count: int) -> Iterator[bytes]:
    """Yield copies whose headers have the right length, within the limit for their kind.

    A copy that the node accepts often ends the state in which it would accept others.  So half of the
    series change only one thing, which then gets all attempts.
    """
    changes = _HEADER_CHANGES + (_PAYLOAD_CHANGES * 2 if message[HEADER_BYTES:] else [_Draft.length])
    fields, most = _FIELDS, 2
    if random.random() < 0.5:
        changes, fields, most = [random.choice(changes)], [random.choice(fields)], 1
    for _ in range(count):
        draft = _Draft(random, message, random.choice(fields))
        for change in random.choices(changes, k=random.randint(1, most)):
            change(draft)
        yield draft.encode()
