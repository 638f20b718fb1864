"""Heap properties, which supply the options that the caller of `Node.heap` did not pass.

Arguments of `Node.heap` take precedence, followed by environment variables, the ``[heap]`` table of the TOML
file named by DSM_CONFIG, and finally the defaults.  An unknown name in the environment or the file is an
error, so a misspelt property is never silently ignored.
"""

from collections.abc import Mapping
from typing import Any

from dsm.base.arguments import short_repr
from dsm.base.limits import HEAP_KINDS
from dsm.base.parsers import decode_text
from dsm.base.settings import VARIABLES, Settings
from dsm.base.types import HeapOptions
from dsm.errors import UsageError

_PREFIX = "DSM_HEAP_"
#: The row of each property in the table of settings.
PROPERTIES = {
    name.removeprefix(_PREFIX).lower(): row for name, row in VARIABLES.items() if name.startswith(_PREFIX)
}
_ARGUMENTS = PROPERTIES | {"manager": Settings.heap_lazy_manager}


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
    values = {key: row.default for key, row in PROPERTIES.items()}
    for key, (value, where) in (_from_file(environ) | _from_environment(environ)).items():
        values[key] = PROPERTIES[key].parse(value, where)
    chosen = {key: _ARGUMENTS[key].parse(value, key) for key, value in given.items() if value is not None}
    values |= chosen
    managers = {kind: values.pop(f"{kind}_manager") for kind in HEAP_KINDS}
    values.setdefault("manager", managers[values["kind"]])
    if 0 < values["max_bytes"] < values["page_size"]:
        raise UsageError(
            f"max_bytes is {values['max_bytes']}, less than one page ({values['page_size']} bytes); raise "
            "max_bytes, or lower page_size"
        )
    return HeapOptions(name=name, **values), tuple(chosen)


def _from_environment(environ: Mapping[str, str]) -> dict[str, tuple[Any, str]]:
    names = {row.name: key for key, row in PROPERTIES.items()}
    found: dict[str, tuple[Any, str]] = {}
    for variable, text in environ.items():
        if variable.startswith(_PREFIX) and text:
            if variable not in names:
                raise UsageError(f"unknown property {variable}; unset it, or use one of {', '.join(names)}")
            found[names[variable]] = text, variable
    return found


def _from_file(environ: Mapping[str, str]) -> dict[str, tuple[Any, str]]:
    path = Settings(environ).config
    if not path:
        return {}
    try:
        import tomllib  # slow to import, and rarely needed

        with open(path, "rb") as file:
            contents = tomllib.loads(decode_text(file.read()))
    except OSError as error:
        raise UsageError(f"cannot read DSM_CONFIG={path!r}: {error.strerror}") from None
    except (ValueError, RecursionError) as error:  # invalid TOML, huge numbers, deep nesting
        raise UsageError(f"cannot read DSM_CONFIG={path!r}: invalid TOML: {error}") from None
    table = contents.get("heap", {})
    if not isinstance(table, dict):
        raise UsageError(f"heap is {short_repr(table)} in {path}; it must be a table: [heap]")
    unknown = table.keys() - PROPERTIES.keys()
    if unknown:
        raise UsageError(
            f"unknown properties {', '.join(map(repr, sorted(unknown)))} in [heap] of {path}; remove them, "
            f"or choose from {', '.join(PROPERTIES)}"
        )
    return {key: (value, f"{key} in [heap] of {path}") for key, value in table.items()}
