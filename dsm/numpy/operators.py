"""Gives a subclass of `numpy.ndarray` the precedence of a plain array in binary operators.

Python asks the right operand first if its class derives from the left one's.  That makes ``a * matrix`` a
matrix product for a plain `a`, and it must be one for a divided `a` too.
"""

from __future__ import annotations

import operator
from typing import Any

import numpy as np

_ARITHMETIC = (
    "add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "pow", "lshift", "rshift", "and", "or",
    "xor",
)  # fmt: skip
_COMPARISONS = "eq", "ne", "lt", "le", "gt", "ge"


def _operator(name: str, function: Any) -> Any:
    method = getattr(np.ndarray, name)

    def apply(self: Any, other: Any) -> Any:
        if function and isinstance(other, np.ndarray) and type(other) not in (np.ndarray, type(self)):
            return function(self.view(np.ndarray), other)
        return method(self, other)

    return apply


#: The code of all operators.  Reflected ones have it too, so that each holds as many references.
CODE = _operator("__add__", None).__code__


def define[T: type](cls: T) -> T:
    """Add the operators to a class."""
    functions = {f"__{name}__": getattr(operator, f"__{name}__") for name in _ARITHMETIC + _COMPARISONS}
    functions |= {"__divmod__": divmod} | {f"__r{name}__": None for name in _ARITHMETIC}
    for name, function in functions.items():
        setattr(cls, name, _operator(name, function))
    return cls
