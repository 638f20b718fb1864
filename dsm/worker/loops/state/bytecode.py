"""Finds the variables that a piece of code uses."""

import dis
import functools
import inspect
import re
import types
from collections.abc import Iterator

#: The attributes that code looks up in a variable, one after the other, as in ``package.config.size``.
type Path = tuple[str, ...]
#: Ends a path whose last attribute is assigned or deleted, but not read.
STORE = "="
#: Ends a path whose last attribute is only searched with ``in``.
TEST = "in"

_GLOBAL_READS = {"LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
_CELL_READS = {"LOAD_DEREF", "LOAD_FROM_DICT_OR_DEREF"}


class Usage:
    """What some code, and the code that is nested in it, does with variables that are not its own."""

    def __init__(self, code: types.CodeType) -> None:
        self.globals: dict[str, set[Path]] = {}
        self.cells: dict[str, set[Path]] = {name: set() for name in code.co_freevars}
        #: The keyword that has declared each variable that the code assigns.
        self.assigned: dict[str, str] = {}
        #: The modules in import statements, with leading dots if they are relative, and the imported names.
        self.imports: list[tuple[str, tuple[str, ...]]] = []
        #: All names of attributes and global variables, and all words in strings other than docstrings.
        self.names: set[str] = set()
        self.words: set[str] = set()
        for each, free in _nested(code, set(code.co_freevars)):
            self.names.update(each.co_names)
            constants = each.co_consts[bool(each.co_flags & inspect.CO_HAS_DOCSTRING) :]
            self.words.update(re.findall(r"\w+", " ".join(it for it in constants if type(it) is str)))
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
        if operation == "LOAD_ATTR":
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
