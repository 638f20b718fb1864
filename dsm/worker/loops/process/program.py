"""Tells the user's program from its libraries, and finds the variables that a piece of code uses."""

from __future__ import annotations

import dis
import functools
import re
import sys
import sysconfig
import types
from collections.abc import Iterator
from typing import Any, TypeAlias

#: The attributes that code looks up in a variable, one after the other, as in ``package.config.size``.
Path: TypeAlias = tuple[str, ...]
#: The value of a variable that does not exist.
UNBOUND: Any = object()
#: Ends a path whose last attribute is assigned or deleted, but not read.
STORE = "="
#: Ends a path whose last attribute is only searched with ``in``.
TEST = "in"

_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) + "/" for name in ("stdlib", "purelib", "platlib"))
_DSM_FOLDER = __file__.removesuffix("worker/loops/process/program.py")
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8
_GLOBAL_READS = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
_CELL_READS = {"LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF"}


def is_library_path(path: str) -> bool:
    """Return whether a file, or a folder with a final slash, has been installed."""
    return path.startswith((*_LIBRARY_FOLDERS, _DSM_FOLDER)) or bool(
        re.search("/(site|dist)-packages/", path)
    )


@functools.lru_cache(4096)
def _is_own_source(path: str) -> bool:
    return path.endswith((".py", "/")) and not is_library_path(path)


def is_own(module: Any) -> bool:
    """Return whether a module belongs to the program.  Code without a module, as from `exec`, does too."""
    variables = getattr(module, "__dict__", None)
    if not variables or variables.get("__name__") == "__main__":
        return True
    if file := variables.get("__file__"):
        return _is_own_source(file)
    if spec := variables.get("__spec__"):  # it is built in, or a package without __init__.py
        return any(_is_own_source(f"{folder}/") for folder in spec.submodule_search_locations or ())
    parent = str(variables.get("__name__")).rpartition(".")[0]
    return parent not in sys.modules or is_own(sys.modules[parent])


def module_of(definition: Any) -> Any:
    """Return the module that has defined a class or function, or None."""
    return sys.modules.get(str(getattr(definition, "__module__", None)))


def is_own_class(cls: type) -> bool:
    """Return whether the program has defined a class."""
    return is_python_class(cls) and is_own(module_of(cls))


def is_python_class(cls: type) -> bool:
    """Return False for the classes of C code, which may name a module that does not exist."""
    return cls.__flags__ & (_HEAP_TYPE | _IMMUTABLE_TYPE) == _HEAP_TYPE and type(cls.__module__) is str


def owner_of(variables: dict[str, Any]) -> Any:
    """Return the imported module that has these global variables, or None."""
    module = sys.modules.get(variables.get("__name__", ""))
    return module if getattr(module, "__dict__", None) is variables else None


def find(module: Any, qualified_name: str) -> Any:
    """Return what a module has under a name with dots, or None."""
    for name in qualified_name.split("."):
        module = getattr(module, name, None)
    return module


def has_name(definition: Any) -> bool:
    """Return whether a class or function can be found in its module."""
    return find(module_of(definition), getattr(definition, "__qualname__", "")) is definition


def has_import(definition: Any) -> bool:
    """Return whether the other ranks get their own version of a function or class by importing a module."""
    return definition.__module__ != "__main__" and has_name(definition)


def is_special(name: str) -> bool:
    """Return whether a name has the form ``__name__``."""
    return name.startswith("__") and name.endswith("__")


class Usage:
    """What some code, and the code that is nested in it, does with variables that are not its own."""

    def __init__(self, code: types.CodeType) -> None:
        self.globals: dict[str, set[Path]] = {}
        self.cells: dict[str, set[Path]] = {name: set() for name in code.co_freevars}
        #: The keyword that has declared each variable that the code assigns.
        self.assigned: dict[str, str] = {}
        #: The modules in import statements, with leading dots if they are relative, and the imported names.
        self.imports: list[tuple[str, tuple[str, ...]]] = []
        #: All names of attributes and global variables, and all words in strings.
        self.names: set[str] = set()
        self.words: set[str] = set()
        for each, free in _nested(code, set(code.co_freevars)):
            self.names.update(each.co_names)
            self.words.update(re.findall(r"\w+", " ".join(it for it in each.co_consts if type(it) is str)))
            self._read([it for it in dis.get_instructions(each) if it.opname != "EXTENDED_ARG"], free)

    def _read(self, instructions: list[dis.Instruction], free: set[str]) -> None:
        for position, instruction in enumerate(instructions):
            operation, name = instruction.opname, instruction.argval
            if operation in _GLOBAL_READS:
                self.globals.setdefault(name, set()).add(_path(instructions, position + 1))
            elif operation in _CELL_READS and name in free:
                self.cells[name].add(_path(instructions, position + 1))
            elif operation in ("STORE_GLOBAL", "DELETE_GLOBAL"):
                self.globals.setdefault(name, set())
                self.assigned[name] = "global"
            elif operation in ("STORE_DEREF", "DELETE_DEREF") and name in free:
                self.assigned[name] = "nonlocal"
            elif operation == "IMPORT_NAME":
                level, names = (each.argval for each in instructions[position - 2 : position])
                self.imports.append(("." * level + name, names or ()))


usage_of = functools.lru_cache(1024)(Usage)


def _path(instructions: list[dis.Instruction], start: int) -> Path:
    path: list[str] = []
    for position in range(start, len(instructions)):
        operation, name = instructions[position].opname, instructions[position].argval
        if operation in ("STORE_ATTR", "DELETE_ATTR"):
            return (*path, name, STORE)
        if operation in ("LOAD_ATTR", "LOAD_METHOD"):
            path.append(name)
        elif operation == "CONTAINS_OP" and path:
            return (*path, TEST)
        elif (operation, name) != ("COPY", 1):  # as in ``stats.hits += 1``
            break
    return tuple(path)


def _nested(code: types.CodeType, free: set[str]) -> Iterator[tuple[types.CodeType, set[str]]]:
    """Yield some code and all code inside it, each with its variables that belong to an outer function."""
    yield code, free
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from _nested(each, free.intersection(each.co_freevars))


def submodules(names: set[str]) -> list[str]:
    """Return the libraries' submodules that code with these names may expect, such as ``scipy.linalg``."""
    return [
        name
        for name, module in list(sys.modules.items())
        if "." in name and names.issuperset(name.split(".")[1:]) and module and not is_own(module)
    ]
