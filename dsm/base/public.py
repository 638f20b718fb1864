"""Keeps pickles working when modules move.

A pickle names the module of each class and function in it.  `public` makes that the package itself.
`MovedModules` finds the other functions that the pickles of release 0.3.0 name.
"""

import importlib
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import get_type_hints

#: The modules that reopen a pickled heap, block, lease or table, and their packages.  They are now in
#: `dsm.services`.  A checkpoint's shared objects can contain such pickles.
_MOVED = {
    "dsm.store", "dsm.store.pages", "dsm.store.pages.blocking", "dsm.worker.heaps", "dsm.worker.heaps.block",
    "dsm.worker.heaps.heap", "dsm.worker.leases", "dsm.worker.leases.lease",
}  # fmt: skip


def public[T](exported: T) -> T:
    """Name `dsm` as the module of a class or function that it exports."""
    if hasattr(exported, "__dataclass_fields__"):  # `dsm` lacks the names that its annotations use
        exported.__annotations__ = get_type_hints(exported)
    exported.__module__ = "dsm"
    return exported


class MovedModules:
    """An import hook, which Python asks only about modules that it cannot find."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return a spec if `name` is an old path."""
        return ModuleSpec(name, self, is_package=True) if name in _MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the module look up its names in the new one."""
        new = importlib.import_module(module.__name__.replace("dsm", "dsm.services", 1))
        vars(module)["__getattr__"] = lambda name: getattr(new, name)
