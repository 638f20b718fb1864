"""Decides which changes of a function are refused because they would be lost, and explains why."""

from typing import Any

import numpy as np

from dsm.errors import UsageError
from dsm.worker.collectives import encoding
from dsm.worker.loops.process import program
from dsm.worker.loops.state import bytecode, kinds
from dsm.worker.loops.state.catalog import Entry, Variable
from dsm.worker.loops.state.messages import Event, Note
from dsm.worker.loops.state.per_rank import PerRankValue
from dsm.worker.loops.state.reach import Reach

_SHARED_ITEMS = (
    "If several ranks change the same items, += would lose updates: return each rank's sum, or use "
    "node.add_at() or a lock"
)
_RETURN = f"Return the new values from the function, or store them in a shared array. {_SHARED_ITEMS}"


def refuse_early(reach: Reach, function: Any) -> None:
    """Do not wait for the end of a call that cannot be right."""
    entry = reach.catalog.by_id.get(id(function))
    if entry and entry.kind is kinds.FUNCTION and entry.is_of_script:
        for name, keyword in bytecode.usage_of(function.__code__).assigned.items():
            if keyword == "global" or id(function) not in reach.catalog.changeable:
                raise UsageError(_lost_assignment(f"the {keyword} variable {name!r}", ""))
    for compiled in (each for each in reach.entries if each.kind is kinds.COMPILED):
        for variable in (each for link in compiled.links for each in link.uses):
            if variable.entry and variable.entry.kind is kinds.ARRAY and encoding.is_shared(variable.value):
                raise UsageError(
                    f"cannot call {compiled.value.py_func.__name__}() in parallel: numba would treat the "
                    f"shared array {variable.label} as a constant. Pass it as an argument"
                )


def judge(reach: Reach, given: list[Entry], notes: list[Note], is_setup: bool) -> None:
    """Let each rank keep its values of the variables that the call has changed, or raise `UsageError`.

    `given` has the entries of the arguments.  With `is_setup`, it may change the variables of modules.
    """
    catalog, kept = reach.catalog, []
    for event, number, name in dict.fromkeys(notes):
        entry = catalog.by_number.get(number)
        if entry and event is Event.ASSIGNED:
            variable = entry.variable(name)
            if not _may_change(reach, variable, is_setup):
                raise UsageError(_lost_assignment(variable.label, _owner_of(variable)))
            kept.append(variable)
        elif entry and event is Event.CHANGED_COPY:
            bound = [each for each in reach.variables if each.entry is entry and not each.per_rank]
            is_shared = entry in given or any(entry in each.links for each in reach.entries)
            may_set_up = is_setup and not any(map(_is_generator, [entry.value, *entry.members]))
            if is_shared or not bound or not all(_may_change(reach, each, may_set_up) for each in bound):
                raise UsageError(_lost_change(entry))
            kept += bound
            catalog.drop(entry)
    for variable in kept:
        variable.value = variable.read()
        variable.entry, variable.per_rank = None, PerRankValue(variable.value)


def _may_change(reach: Reach, variable: Variable, is_setup: bool) -> bool:
    holder = variable.holder
    owner = program.owner_of(holder.value) if holder.kind is kinds.NAMESPACE else holder.value
    if variable.per_rank or variable in reach.changeable or id(owner) in reach.catalog.changeable:
        return True
    is_of_module = holder.kind in (kinds.NAMESPACE, kinds.CLASS) and not holder.is_of_script
    return is_setup and is_of_module and (variable not in reach.read_by_script or variable.value is None)


def _is_generator(value: Any) -> bool:
    module = str(type(value).__module__).partition("._")[0]
    return module in ("numpy.random", "numpy.random.mtrand", "random") or type(value).__name__ == "Generator"


def _lost_change(entry: Entry) -> str:
    owner = getattr(entry.value, "__self__", entry.value) if callable(entry.value) else entry.value
    if np.ma.isMaskedArray(owner):
        remedy = (
            f"Create it with node.share(), so that all ranks share its items and its mask. {_SHARED_ITEMS}"
        )
    elif isinstance(owner, np.ndarray):
        remedy = (
            f"Create it with node.array() or node.from_array(), so that all ranks share it. {_SHARED_ITEMS}"
        )
    elif _is_generator(owner):
        remedy = (
            "All ranks would also draw the same numbers. Create the generator inside the function, as in "
            "np.random.default_rng([seed, rows.start]), or call np.random's own functions"
        )
    else:
        remedy = f"{_RETURN}. If it is only a cache, pass it to node.allow_changes()"
        if any(map(_is_generator, entry.members)):  # `allow_changes` would give all ranks the same numbers
            remedy = "Create it inside the function, with its own seed for each rank or item"
    return (
        f"the function has changed {entry.label}, a private {type(owner).__name__}. Each rank has its own "
        f"copy, so such changes would be lost. {remedy}"
    )


def _owner_of(variable: Variable) -> str:
    holder = variable.holder
    if holder.kind is kinds.NAMESPACE:
        return "" if holder.is_of_script else "its module"
    return "its function" if holder.kind is kinds.CELL else getattr(holder.value, "__name__", "its owner")


def _lost_assignment(label: str, owner: str) -> str:
    remedy = f". If it is only a cache, pass {owner} to node.allow_changes()" if owner else ""
    return (
        f"the function assigns {label}, but each rank has its own copy, so the new value would be lost. "
        f"{_RETURN}{remedy}"
    )
