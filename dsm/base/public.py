"""Keeps pickles working when modules move.

A pickle names the module of each class and function in it.  `public` makes that the package itself.
"""

from __future__ import annotations

from typing import get_type_hints


def public[T](exported: T) -> T:
    """Name `dsm` as the module of a class or function that it exports."""
    if hasattr(exported, "__dataclass_fields__"):  # `dsm` lacks the names that its annotations use
        exported.__annotations__ = get_type_hints(exported)
    exported.__module__ = "dsm"
    return exported
