"""Runs a callback when the program imports a given module, so that dsm need not import the module itself."""

import importlib
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


def when_imported(names: Collection[str], callback: Callable[[ModuleType], None]) -> None:
    """Call `callback` with each of these modules: now if it is loaded, otherwise right after its import."""
    loaded = [name for name in names if sys.modules.get(name) is not None]
    sys.meta_path.insert(0, _NotifyingFinder(names, callback))
    for name in loaded:
        callback(importlib.import_module(name))  # waits if another thread is still executing the module


class _NotifyingFinder(threading.local):
    """Lets the other finders locate a module, and wraps the loader that they chose."""

    def __init__(self, names: Collection[str], callback: Callable[[ModuleType], None]) -> None:
        self._names = names
        self._callback = callback
        #: The modules that this thread is searching for.  Prevents recursion, because
        #: `importlib.util.find_spec` calls this finder again.
        self._searching: set[str] = set()

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self._names or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = find_spec(name)
        finally:
            self._searching.discard(name)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            loader: Any = _NotifyingLoader(spec, self._callback)
            spec.loader = loader
        return spec


class _NotifyingLoader:
    """Stands in for a module's loader until the module is executed."""

    def __init__(self, spec: ModuleSpec, callback: Callable[[ModuleType], None]) -> None:
        self._spec = spec
        self._loader: Any = spec.loader
        self._callback = callback

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        self._callback(module)
