"""Heap properties, which supply the options that the caller of `Node.heap` did not pass.

Arguments of `Node.heap` take precedence, followed by environment variables, the ``[heap]`` table of the TOML
file named by DSM_CONFIG, and finally the defaults.  An unknown name in the environment or the file is an
error, so a misspelt property is never silently ignored.

====================  ====================================  ==========================================
property              environment                           default
====================  ====================================  ==========================================
``kind``              ``DSM_HEAP_KIND``                     ``"lazy"``
``eager_manager``     ``DSM_HEAP_EAGER_MANAGER``            ``"pooled"``; used if ``kind`` is eager
``lazy_manager``      ``DSM_HEAP_LAZY_MANAGER``             ``"pooled"``; used if ``kind`` is lazy
``min_system_alloc``  ``DSM_HEAP_MIN_SYSTEM_ALLOC``         ``"16M"``
``max_bytes``         ``DSM_HEAP_MAX_BYTES``                0: unlimited
``page_size``         ``DSM_HEAP_PAGE_SIZE``                4096
``consistency``       ``DSM_HEAP_CONSISTENCY``              ``"sequential"``
``debug``             ``DSM_HEAP_DEBUG``                    false
====================  ====================================  ==========================================
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from dsm.base.limits import MAX_PAGE_BYTES, MAX_REGION_BYTES, OS_PAGE_BYTES
from dsm.base.types import HEAP_CONSISTENCIES, HEAP_KINDS, HEAP_MANAGERS, HeapOptions
from dsm.base.units import bytes_of
from dsm.errors import TooLargeError, UsageError

#: Environment variable of each property.
VARIABLES = {
    "kind": "DSM_HEAP_KIND",
    "eager_manager": "DSM_HEAP_EAGER_MANAGER",
    "lazy_manager": "DSM_HEAP_LAZY_MANAGER",
    "min_system_alloc": "DSM_HEAP_MIN_SYSTEM_ALLOC",
    "max_bytes": "DSM_HEAP_MAX_BYTES",
    "page_size": "DSM_HEAP_PAGE_SIZE",
    "consistency": "DSM_HEAP_CONSISTENCY",
    "debug": "DSM_HEAP_DEBUG",
}
DEFAULTS: dict[str, Any] = {
    "kind": "lazy",
    "eager_manager": "pooled",
    "lazy_manager": "pooled",
    "min_system_alloc": 16 * 1024 * 1024,
    "max_bytes": 0,
    "page_size": 4096,
    "consistency": "sequential",
    "debug": False,
}
_BOOLEANS = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}
#: Messages show at most this many characters of a value.
_SHOWN = 80


def heap_options(
    name: str, given: Mapping[str, Any], environ: Mapping[str, str]
) -> tuple[HeapOptions, tuple[str, ...]]:
    """Return the options of a heap, and the names of the options that the caller passed.

    Parameters
    ----------
    name
        Name of the heap.
    given
        The arguments of `Node.heap` by name; None means that an argument was not passed.
    environ
        The environment variables.

    Raises
    ------
    UsageError
        A property has an invalid value or an unknown name.  The message says where it was set.
    """
    values = dict(DEFAULTS)
    for key, (value, where) in (_from_file(environ) | _from_environment(environ)).items():
        values[key] = _CHECKS[key](value, where)
    chosen = {key: _CHECKS[key](value, key) for key, value in given.items() if value is not None}
    kind = chosen.get("kind", values["kind"])
    manager = chosen.get("manager", values[f"{kind}_manager"])
    values |= chosen
    if 0 < values["max_bytes"] < values["page_size"]:
        raise UsageError(
            f"max_bytes is {values['max_bytes']}, less than one page ({values['page_size']} bytes); raise "
            "max_bytes, or lower page_size"
        )
    options = HeapOptions(
        name=name,
        kind=kind,
        manager=manager,
        min_system_alloc=values["min_system_alloc"],
        max_bytes=values["max_bytes"],
        page_size=values["page_size"],
        consistency=values["consistency"],
        debug=values["debug"],
    )
    return options, tuple(chosen)


def _from_environment(environ: Mapping[str, str]) -> dict[str, tuple[Any, str]]:
    names = {variable: key for key, variable in VARIABLES.items()}
    found: dict[str, tuple[Any, str]] = {}
    for variable, text in environ.items():
        if variable.startswith("DSM_HEAP_") and text:
            if variable not in names:
                raise UsageError(f"unknown property {variable}; unset it, or use one of {', '.join(names)}")
            found[names[variable]] = text, variable
    return found


def _from_file(environ: Mapping[str, str]) -> dict[str, tuple[Any, str]]:
    path = environ.get("DSM_CONFIG")
    if not path:
        return {}
    try:
        import tomllib  # slow to import, and rarely needed

        with open(path, "rb") as file:
            contents = tomllib.load(file)
    except OSError as error:
        raise UsageError(f"cannot read DSM_CONFIG={path!r}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:  # invalid TOML or UTF-8, huge numbers, deep nesting
        raise UsageError(f"cannot read DSM_CONFIG={path!r}: invalid TOML: {error}") from None
    table = contents.get("heap", {})
    if not isinstance(table, dict):
        raise UsageError(f"heap is {_shown(table)} in {path}; it must be a table: [heap]")
    unknown = table.keys() - VARIABLES.keys()
    if unknown:
        raise UsageError(
            f"unknown properties {', '.join(map(repr, sorted(unknown)))} in [heap] of {path}; remove them, "
            f"or choose from {', '.join(VARIABLES)}"
        )
    return {key: (value, f"{key} in [heap] of {path}") for key, value in table.items()}


def _one_of(accepted: tuple[str, ...]) -> Callable[[Any, str], Any]:
    def check(value: Any, where: str) -> str:
        if not isinstance(value, str) or value not in accepted:
            raise UsageError(f"{where} is {_shown(value)}; it must be {' or '.join(map(repr, accepted))}")
        return value

    return check


def _bytes(value: Any, where: str) -> int:
    try:
        return bytes_of(value, where)
    except TooLargeError as error:  # report this like any other invalid value
        raise UsageError(str(error)) from None


def _extent_bytes(value: Any, where: str) -> int:
    size = _bytes(value, where)
    if not OS_PAGE_BYTES <= size <= MAX_REGION_BYTES:
        raise UsageError(
            f"{where} is {_shown(value)}; it must be {OS_PAGE_BYTES} to {MAX_REGION_BYTES} bytes"
        )
    return size


def _max_bytes(value: Any, where: str) -> int:
    size = _bytes(value, where)
    if 0 < size < OS_PAGE_BYTES or size >= 1 << 63:
        raise UsageError(
            f"{where} is {_shown(value)}; it must be at least {OS_PAGE_BYTES} bytes, or 0 for no limit"
        )
    return size


def _page_size(value: Any, where: str) -> int:
    size = _bytes(value, where)
    if not OS_PAGE_BYTES <= size <= MAX_PAGE_BYTES or size & (size - 1):
        raise UsageError(
            f"{where} is {_shown(value)}; it must be a power of two from {OS_PAGE_BYTES} to {MAX_PAGE_BYTES}"
        )
    return size


def _boolean(value: Any, where: str) -> bool:
    found = _BOOLEANS.get(value.lower()) if isinstance(value, str) else value
    if not isinstance(found, bool):
        raise UsageError(f"{where} is {_shown(value)}; it must be true or false")
    return found


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}…"


_CHECKS: dict[str, Callable[[Any, str], Any]] = {
    "kind": _one_of(HEAP_KINDS),
    "manager": _one_of(HEAP_MANAGERS),
    "eager_manager": _one_of(HEAP_MANAGERS),
    "lazy_manager": _one_of(HEAP_MANAGERS),
    "min_system_alloc": _extent_bytes,
    "max_bytes": _max_bytes,
    "page_size": _page_size,
    "consistency": _one_of(HEAP_CONSISTENCIES),
    "debug": _boolean,
}
