"""Finds the changes that a function has made to its rank's copies, and explains why they are refused."""

from __future__ import annotations

import operator
import types
from typing import Any

import numpy as np

from dsm.worker.loops import pickling, program
from dsm.worker.loops.kinds import UNBOUND

_SHARE = "store them in a shared array, each item from one rank or with node.add_at()"


def assigned(before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    """Return the names of a holder's variables that have other values."""
    if len(before) == len(after) and all(map(operator.is_, before.values(), after.values())):
        return []
    return [
        name
        for name in before | after
        if not _is_same(before.get(name, UNBOUND), after.get(name, UNBOUND))
        and not (name not in before and _is_bookkeeping(name, after[name]))
    ]


def _is_same(old: Any, new: Any) -> bool:
    return old is new or (pickling.is_atom(old) and type(old) is type(new) and repr(old) == repr(new))


def _is_bookkeeping(name: str, value: Any) -> bool:
    """Python adds variables for warnings, annotations and submodules."""
    return program.is_special(name) or type(value) is types.ModuleType


def is_generator(value: Any) -> bool:
    """Return whether an object draws random numbers."""
    module = type(value).__module__.partition("._")[0]
    return module in ("numpy.random", "numpy.random.mtrand", "random") or type(value).__name__ == "Generator"


def lost_change(label: str, value: Any, members: list[Any]) -> str:
    """Explain why a parallel call must not change a private value."""
    owner = getattr(value, "__self__", value) if callable(value) else value
    if isinstance(owner, np.ndarray):
        remedy = (
            "Create the array with node.array() or node.from_array(), so that all ranks share it. If several "
            "ranks add to the same items, use node.add_at()"
        )
    else:
        remedy = f"Return the new values from the function, or {_SHARE}"
        if any(map(is_generator, [owner, *members])):
            remedy = ("" if is_generator(owner) else f"{remedy}. If it has drawn random numbers: ") + (
                "All ranks would draw the same numbers. Create the generator inside the function, as in "
                "np.random.default_rng([seed, rows.start]), or use np.random's own functions"
            )
        else:
            remedy += ". If it is only a cache, pass it to node.allow_changes()"
    return (
        f"the function has changed {label}, a private {type(owner).__name__}. Each rank has its own copy, so "
        f"such changes would be lost. {remedy}"
    )


def lost_item() -> str:
    """Explain why `Node.map` must not change its items."""
    return (
        "the function has changed the items, which are private. Other ranks get copies, so such changes would be lost. "
        "Return the new item from the function. If the changes do not matter, pass the list to "
        "node.allow_changes()"
    )


def lost_assignment(label: str, owner: str = "") -> str:
    """Explain why a parallel call must not assign a variable.  `owner` names its holder, if that is possible."""
    remedy = f". If it is only a cache, pass {owner} to node.allow_changes()" if owner else ""
    return (
        f"the function assigns {label}, but each rank has its own copy, so the new value would be lost. "
        f"Return the values from the function, or {_SHARE}{remedy}"
    )
