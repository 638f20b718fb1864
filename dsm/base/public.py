"""Keeps pickles working when modules move.

A pickle names the module of each class and function in it.  `public` makes that the package itself.
`MovedModules` provides the module paths that appear in the pickles of release 0.1.0.
"""

from __future__ import annotations

import importlib
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import get_type_hints

#: Each old path, and the module that has its names now.
_MOVED = {
    "dsm.depotclient": "dsm",
    "dsm.depotclient.asyncpages": "dsm",
    "dsm.depotclient.pages": "dsm.store.pages.blocking",
    "dsm.depotclient.pagesteps": "dsm",
    "dsm.objects": "dsm",
    "dsm.objects.dataobject": "dsm",
    "dsm.objects.handles": "dsm",
    "dsm.objects.pools": "dsm",
    "dsm.wire": "dsm",
    "dsm.wire.status": "dsm",
    "dsm.worker.arrayinfo": "dsm",
    "dsm.worker.block": "dsm.worker.heaps.block",
    "dsm.worker.current": "dsm.worker.runtime.current",
    "dsm.worker.heap": "dsm.worker.heaps.heap",
    "dsm.worker.heapstatistics": "dsm",
    "dsm.worker.layouts": "dsm",
    "dsm.worker.lease": "dsm.worker.leases.lease",
    "dsm.worker.leaseref": "dsm",
    "dsm.worker.paging": "dsm",
    "dsm.worker.reference": "dsm.worker.arrays.reference",
    "dsm.worker.regions": "dsm.worker.arrays.regions",
}


def public[T](exported: T) -> T:
    """Name `dsm` as the module of a class or function that it exports."""
    if hasattr(exported, "__dataclass_fields__"):  # `dsm` lacks the names that its annotations use
        exported.__annotations__ = get_type_hints(exported)
    exported.__module__ = "dsm"
    return exported


class MovedModules:
    """An import hook that imports the old paths."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return a spec if `name` is an old path."""
        return ModuleSpec(name, self, is_package=True) if name in _MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the module look up its names in the new one."""
        new = importlib.import_module(_MOVED[module.__name__])
        vars(module)["__getattr__"] = lambda name: getattr(new, name)
