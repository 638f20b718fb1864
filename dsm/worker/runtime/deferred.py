"""Imports the worker's less common features on first use, so that a job with many workers starts faster.

The first use can come at a moment when an import statement would fail:

* A signal handler or finalizer that interrupts an import would see an incomplete module.  The import
  therefore runs in another thread, with garbage collection paused.
* A forked child cannot finish another thread's import, so everything is loaded before a fork.
* Python runs the last finalizers after it has shut down its import system.  If the program has a class with
  ``__del__``, everything is loaded at exit.

A deferred import must not take a lock that the waiting caller may hold, or register a fork hook that releases
one.  The modules that use the lock of `logging` are therefore imported here.
"""

import _thread
import atexit
import concurrent.futures  # noqa: F401
import contextlib
import functools
import gc
import importlib
import os
import sys
import weakref
from types import ModuleType
from typing import Any

from dsm.errors import LimitError, UsageError
from dsm.system import log  # noqa: F401
from dsm.worker.runtime import os_limits

#: Seconds to wait for the importing thread.  It may be waiting for a module that the caller is importing.
_THREAD_WAIT_S = 5.0
#: The finalizers of these packages do not use a deferred module for the first time.
_KNOWN_PACKAGES = sys.stdlib_module_names | {"dsm", "numpy", "_cffi_backend"}

#: The deferred modules by name; None until the import has finished.
_modules: dict[str, ModuleType | None] = {}


class DeferredModule:
    """Stands in for a module, and imports it when an attribute is read."""

    def __init__(self, name: str) -> None:
        self._name = name
        _modules.setdefault(name, None)

    def __getattr__(self, attribute: str) -> Any:
        return getattr(_modules[self._name] or load(self._name), attribute)


class DeferredMethod:
    """Stands in for the method with the same name in a class of a deferred module."""

    def __init__(self, module: DeferredModule, class_name: str) -> None:
        self._module = module
        self._class_name = class_name

    def __set_name__(self, owner: type, name: str) -> None:
        self._owner, self._name = owner, name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        method = getattr(getattr(self._module, self._class_name), self._name)
        setattr(self._owner, self._name, method)
        return method.__get__(instance, owner)


def install() -> None:
    """Register the functions that run before a fork and at exit.  Call this once per process."""
    os.register_at_fork(before=load_all)
    atexit.register(_prepare_finalizers)


def load(name: str) -> ModuleType:
    """Import a module of dsm, and return it."""
    if module := _modules.get(name):
        return module
    if sys.meta_path is None:
        raise UsageError(f"cannot load {name}: Python is shutting down. Make this call in an atexit function")
    try:
        if not sys.is_finalizing():
            _import_in_thread(name)
        module = _modules[name] = importlib.import_module(name)
    except OSError as error:
        if not os_limits.is_limit_error(error):
            raise
        raise LimitError(f"cannot load {name}: {error!r}: {os_limits.explain(error)}") from None
    return module


def _import_in_thread(name: str) -> None:
    """Try to import a module.  After a failure, the caller's own import reports the error."""
    running = _thread.allocate_lock()
    running.acquire()
    # A thread that gets no memory for its first frame runs no Python code, but it still frees its target.
    # The callback, which is C code, then releases the lock.
    target = functools.partial(_try_import, name)
    _watch = weakref.ref(target, functools.partial(running.__exit__, None, None))
    try:
        _thread.start_new_thread(target, ())
    except RuntimeError:
        return
    del target
    running.acquire(timeout=_THREAD_WAIT_S)


def _try_import(name: str) -> None:
    if collects := gc.isenabled():
        gc.disable()
    with contextlib.suppress(BaseException):
        importlib.import_module(name)
    if collects:
        gc.enable()


def load_all() -> None:
    """Import all deferred modules."""
    for name in list(_modules):
        # The first use reports the error.
        with contextlib.suppress(ImportError, MemoryError, OSError, LimitError, UsageError):
            load(name)


def _prepare_finalizers() -> None:
    classes: list[type] = [object]
    for each in classes:
        if "__del__" in vars(each) and str(each.__module__).partition(".")[0] not in _KNOWN_PACKAGES:
            load_all()
            _keep_interrupt()
            return
        children: list[type] = type.__subclasses__(each)
        classes += [child for child in children if child.__base__ is each]


def _keep_interrupt() -> None:
    """After an uncaught KeyboardInterrupt, let the process end by SIGINT although it has imported modules.

    Python may record only how the latest `exec` of a string has ended, and a namedtuple makes such a call.
    """
    if getattr(sys, "last_type", None) is KeyboardInterrupt and not hasattr(sys, "ps1"):
        with contextlib.suppress(KeyboardInterrupt):
            exec("raise KeyboardInterrupt")
