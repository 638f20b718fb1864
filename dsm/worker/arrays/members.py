"""Finds the arrays in a shared object, and names each as the program would, for the race check."""

import itertools
import sys
from collections import deque
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from dsm.protocol.wire.races import MAX_MEMBERS, Member

#: The search ends after this many objects, and cuts names to this length.
_MAX_OBJECTS, _MAX_NAME_LENGTH = 100_000, 100
#: These attributes of a PyTorch module are dicts whose items look like attributes of the module.
_TORCH_TABLES = "_modules", "_parameters", "_buffers"


def find_members(obj: object, start: int, end: int) -> list[Member]:
    """Return the largest arrays in `obj` that lie between two addresses, each under its shortest name."""
    members: dict[tuple[int, tuple[int, ...]], Member] = {}
    # `seen` keeps the objects alive, or a later one could get the same id.
    waiting, seen = deque([("", obj, False)]), {id(obj): obj}
    while waiting:
        name, each, is_final = waiting.popleft()
        if (layout := _layout_of(each)) and start <= layout[0] < end:
            label = name if is_final else f"member {name}" if name else "its array"
            members.setdefault(layout[:2], Member(label[:_MAX_NAME_LENGTH], *layout))
        for part, child, names_all in itertools.islice(_children(each), _MAX_OBJECTS - len(seen)):
            if id(child) not in seen:
                seen[id(child)] = child
                label = (
                    name if is_final else f"{part}{' of ' * bool(name)}{name}" if names_all else name + part
                )
                waiting.append((label, child, is_final or names_all))
    return sorted(members.values(), key=lambda it: -np.prod(it.shape) * it.item_bytes)[:MAX_MEMBERS]


def _is_a(obj: object, package: str, name: str) -> bool:
    return issubclass(type(obj), getattr(sys.modules.get(package), name, ()))


def _layout_of(obj: Any) -> tuple[int, tuple[int, ...], tuple[int, ...], int] | None:
    """Return the address, shape, strides and item size of an array or tensor that has items."""
    if issubclass(type(obj), np.ndarray):
        array = np.asarray(obj)
        return (array.ctypes.data, array.shape, array.strides, array.itemsize) if array.nbytes else None
    if _is_a(obj, "torch", "Tensor") and str(obj.layout) == "torch.strided" and obj.numel():
        size = obj.element_size()
        return obj.data_ptr(), tuple(obj.shape), tuple(size * it for it in obj.stride()), size
    return None


def _children(obj: Any) -> Iterator[tuple[str, object, bool]]:
    """Yield the name of each part, the part, and whether the name also stands for everything inside it."""
    if _is_a(obj, "pandas", "DataFrame"):
        yield from ((f"column {label!r}", column.array, True) for label, column in obj.items())
    elif _is_a(obj, "pandas", "Series"):
        yield "the values", obj.array, True
    elif issubclass(type(obj), dict):
        yield from ((f"[{key!r}]", value, False) for key, value in dict.items(obj))
    elif issubclass(type(obj), list | tuple):
        fields = [f".{it}" for it in getattr(obj, "_fields", ())]
        yield from ((fields[at] if fields else f"[{at}]", value, False) for at, value in enumerate(obj))
    elif not issubclass(type(obj), type | ModuleType | FunctionType) and type(obj).__module__ != "dsm":
        for name, value in _attributes(obj):
            if name in _TORCH_TABLES and isinstance(value, dict):
                yield from ((f".{key}", item, False) for key, item in value.items())
            else:
                yield f".{name}", value, False


def _attributes(obj: Any) -> Iterator[tuple[str, object]]:
    """Yield the stored attributes, without running the program's properties."""
    for cls in type(obj).__mro__:
        for name, it in vars(cls).items():
            is_slot = type(it).__name__ == "member_descriptor"
            if is_slot or (name in ("__dict__", "_ndarray") and type(it).__name__ == "getset_descriptor"):
                try:
                    value = it.__get__(obj)
                except AttributeError:
                    continue
                yield from value.items() if name == "__dict__" else [(name, value)]
