"""Finds the variables that a function uses, and builds a copy of the function around other values."""

from __future__ import annotations

import builtins
import dis
import functools
import sys
import sysconfig
import types
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from dsm.errors import UsageError

#: The value of a global variable that does not exist, or of an empty cell.
UNBOUND: Any = object()

_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
_OWN_FOLDER = __file__.removesuffix("worker/loops/functions.py")
_STORES = {"STORE_GLOBAL", "DELETE_GLOBAL"}
_CELL_STORES = {"STORE_DEREF", "DELETE_DEREF"}


class Template(NamedTuple):
    """A function without the values of its variables."""

    code: types.CodeType
    #: The global variables that the function or a nested one reads.
    names: tuple[str, ...]
    #: Variables such as ``__name__``, which imports and warnings read.
    module: dict[str, Any]
    #: The variables of the program's own modules that it names, as in ``config.size``.
    settings: tuple[tuple[str, str], ...]
    #: Its modules, and the submodules that it reaches through them, as in ``scipy.linalg.solve``.
    imports: tuple[str, ...]

    def labels(self) -> list[str]:
        """Name each of the `values_of` the function."""
        function = self.code.co_name
        others = [f"a default argument of {function}()"] * 2 + [f"an attribute of {function}()"]
        return [*map(repr, (*self.names, *self.code.co_freevars, *map(".".join, self.settings))), *others]


@functools.lru_cache
def is_library(filename: str) -> bool:
    """Return whether a source file is installed, and is therefore not part of the user's program."""
    return filename.startswith((*_LIBRARY_FOLDERS, _OWN_FOLDER, "<frozen")) or "/site-packages/" in filename


def template_of(function: Any) -> Template:
    """Analyze a function.  Raises `UsageError` if it assigns a variable that is not its own."""
    code, variables = function.__code__, function.__globals__
    names, attributes = {}, set[str]()
    for each, free in _nested(code, set(code.co_freevars)):
        attributes.update(each.co_names)
        for instruction in dis.get_instructions(each):
            name = instruction.argval
            if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"):
                names[name] = variables.get(name)
            if instruction.opname in _STORES or (instruction.opname in _CELL_STORES and name in free):
                raise UsageError(
                    f"cannot call {code.co_name}() in parallel: it assigns the "
                    f"{'global' if instruction.opname in _STORES else 'nonlocal'} variable {name!r}, but "
                    "each rank has its own copy. Return the value, or store it in a shared array, as in "
                    f"{name}[...] += 1"
                )
    used = [*names.values(), *map(_contents, function.__closure__ or ())]
    packages = [each.__name__ for each in used if isinstance(each, types.ModuleType)]
    packages = [
        name for name in packages if name != "__main__" and hasattr(sys.modules.get(name), "__file__")
    ]
    for package in packages:  # the list grows
        packages += [name for each in attributes if (name := f"{package}.{each}") in sys.modules]
    module = {name: variables[name] for name in ("__name__", "__package__", "__file__") if name in variables}
    settings = tuple(
        (name, each) for name in packages for each in sorted(attributes) if _is_setting(name, each)
    )
    return Template(code, tuple(names), module, settings, tuple(packages))


def _is_setting(module: str, name: str) -> bool:
    variables = getattr(sys.modules.get(module), "__dict__", {})
    if is_library(variables.get("__file__") or _OWN_FOLDER) or name not in variables or name.startswith("__"):
        return False
    return not (callable(variables[name]) or isinstance(variables[name], types.ModuleType))


def _nested(code: types.CodeType, free: set[str]) -> Iterator[tuple[types.CodeType, set[str]]]:
    """Yield some code and all code inside it, each with its variables that belong to an outer function."""
    yield code, free
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from _nested(each, free.intersection(each.co_freevars))


def _contents(cell: types.CellType) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        return UNBOUND


def values_of(function: Any, template: Template) -> list[Any]:
    """Return the values of a function's global variables, cells, settings, defaults and attributes."""
    variables, values = function.__globals__, []
    for name in template.names:
        values.append(variables.get(name, UNBOUND))
    for cell in function.__closure__ or ():
        values.append(_contents(cell))
    for module, name in template.settings:
        values.append(getattr(sys.modules.get(module), name, UNBOUND))
    values += function.__defaults__, function.__kwdefaults__, function.__dict__ or None
    return values


def create(template: Template) -> Any:
    """Return a function whose variables are still unbound, because they may refer to each other."""
    cells = tuple([types.CellType() for _ in template.code.co_freevars])
    return types.FunctionType(template.code, {**template.module, "__builtins__": builtins}, None, None, cells)


def bind(function: Any, template: Template, values: Sequence[Any]) -> None:
    """Give a function from `create` the `values_of` its original."""
    variables, position = function.__globals__, 0
    for name in template.names:
        if values[position] is not UNBOUND:
            variables[name] = values[position]
        position += 1
    for cell in function.__closure__ or ():
        if values[position] is not UNBOUND:
            cell.cell_contents = values[position]
        position += 1
    for module, name in template.settings:
        if values[position] is not UNBOUND:
            setattr(sys.modules[module], name, values[position])
        position += 1
    function.__defaults__, function.__kwdefaults__, attributes = values[position:]
    if attributes:
        function.__dict__ = attributes
