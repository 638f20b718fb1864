"""Find the functions and variables in the shim's C files, and the names that these files use.

This relies on their formatting: a definition begins, and its closing brace is, in the first column.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from dsm import _native

NATIVE = Path(_native.__file__).parent
FILES = sorted(path for path in NATIVE.rglob("*.c") if path.name != "_shim.c")
HEADERS = sorted(NATIVE.rglob("*.h"))

_DEFINITION = re.compile(r"(?ms)^(\w[^;{}()]*?)\b(\w+)\(([^;{}]*)\) \{([^\n]* \}$|.*?^\})")
_CALL = re.compile(r"(?<![.>\w])(\w+)\(")
_VARIABLE = re.compile(r"(?m)^(?!static|extern)\w[\w ]*[ *](?<!struct )(dsm_\w+)(?:\[\w*\])?(?: =|;)")
_NAME = re.compile(r"(?<!struct )(?<!enum )\bdsm_\w+")
_KEYWORDS = {"if", "for", "while", "switch", "return", "sizeof"}


@dataclass(frozen=True)
class Function:
    file: str
    name: str
    parameters: str
    static: bool
    signal_safe: bool
    #: Names of functions and macros.
    calls: frozenset[str]


def _code(path: Path) -> str:
    """Return the text without comments, string contents and preprocessor lines."""
    text = re.sub(r"/\*.*?\*/", "", path.read_text(), flags=re.DOTALL)
    text = re.sub(r'"(?:\\.|[^"\\])*"', '""', text)
    return re.sub(r"^[ ]*#(?:.*\\\n)*.*$", "", text, flags=re.MULTILINE)


def functions(path: Path) -> list[Function]:
    """Return the functions that a file defines."""
    return [
        Function(
            path.name,
            name,
            parameters,
            "static" in head,
            "SIGNAL_SAFE" in head,
            frozenset(_CALL.findall(body)) - _KEYWORDS,
        )
        for head, name, parameters, body in _DEFINITION.findall(_code(path))
    ]


def exports(path: Path) -> set[str]:
    """Return the functions and variables that a file defines for other files."""
    return {it.name for it in functions(path) if not it.static} | set(_VARIABLE.findall(_code(path)))


def mentions(path: Path) -> set[str]:
    """Return the shim's names that occur in a file's code, whether or not it calls them."""
    return set(_NAME.findall(_code(path)))
