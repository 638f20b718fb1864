"""Tells the user's program from its libraries, and finds definitions by name."""

import contextlib
import csv
import functools
import re
import sys
import sysconfig
from pathlib import Path
from typing import Any

#: The value of a variable that does not exist.
UNBOUND: Any = object()

_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) + "/" for name in ("stdlib", "purelib", "platlib"))
_DSM_FOLDER = __file__.removesuffix("worker/loops/process/program.py")
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8


def is_library_path(path: str) -> bool:
    """Return whether a file, or a folder with a final slash, has been installed."""
    if path.startswith((*_LIBRARY_FOLDERS, _DSM_FOLDER)) or re.search("/(site|dist)-packages/", path):
        return True
    return any(Path(path) in _installed_in(folder) for folder in Path(path).parents)


@functools.lru_cache(1024)
def _installed_in(folder: Path) -> set[Path]:
    """Return the files that ``pip install --target`` has put below a folder, and the folders between."""
    found: set[Path] = set()
    for record in folder.glob("*.dist-info/RECORD"):
        with contextlib.suppress(OSError), record.open(encoding="utf-8", newline="") as lines:
            for file in (Path(row[0]) for row in csv.reader(lines) if row and row[0].endswith(".py")):
                found.update(folder / it for it in (file, *file.parents[:-1]))
    return found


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


def submodules(names: set[str]) -> list[str]:
    """Return the libraries' submodules that code with these names may expect, such as ``scipy.linalg``."""
    return [
        name
        for name, module in list(sys.modules.items())
        if "." in name and names.issuperset(name.split(".")[1:]) and module and not is_own(module)
    ]
