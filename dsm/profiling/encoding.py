"""Encodes JSON of a bounded size, however many names a job has and however long they are."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

_MAX_TEXT = 500


def encode(value: object) -> str:
    """Return JSON in ASCII that is also safe inside a <script>.  Long strings lose their middle."""
    return json.dumps(_shorten(msgspec.to_builtins(value)), separators=(",", ":")).replace("<", "\\u003c")


def first_within[Item](max_bytes: int, items: Iterable[Item]) -> Iterator[Item]:
    """Yield items for as long as their JSON fits into `max_bytes`."""
    for item in items:
        max_bytes -= len(encode(item))
        if max_bytes < 0:
            return
        yield item


def _shorten(value: Any) -> Any:
    match value:
        case str() if len(value) > _MAX_TEXT:
            return f"{value[: _MAX_TEXT // 2]}…{value[-_MAX_TEXT // 2 :]}"
        case dict():
            return {key: _shorten(it) for key, it in value.items()}
        case list() | tuple() if set(map(type, value)) != {int}:
            return [_shorten(it) for it in value]
    return value
