"""Imports modules on the other ranks, for the objects that rank 0 sends."""

import builtins
import contextlib
import importlib
import importlib.util
import io
import logging
import os
import sys
import types
import warnings
import weakref
from collections.abc import Iterator
from typing import Any

from dsm.errors import UsageError
from dsm.worker.loops.process import settings, streams

#: The submodules that the code of rank 0 expects, until their packages are imported.
_expected: set[str] = set()
#: The handlers of log records that only repeat those of rank 0.
inherited_handlers: weakref.WeakSet[logging.Handler] = weakref.WeakSet()
#: The functions and classes that stand for one of rank 0.
claimed: weakref.WeakSet[Any] = weakref.WeakSet()
#: For each module of the program, the id of rank 0's.
_identities: dict[str, int] = {}
_script: list[types.ModuleType] = []


def replace_script() -> None:
    """Give the variables of rank 0's script their own module.  A launcher has run the script here too."""
    _script.append(sys.modules["__main__"])
    sys.modules["__main__"] = types.ModuleType("__main__")


def _handlers() -> set[logging.Handler]:
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    return {handler for logger in loggers for handler in getattr(logger, "handlers", ())}


def inherit_handlers() -> None:
    """Add all handlers to `inherited_handlers`."""
    inherited_handlers.update(_handlers())


@contextlib.contextmanager
def _quietly() -> Iterator[None]:
    """Whatever an import does to the process, rank 0 has done already, and may have changed since."""
    importlib.invalidate_caches()
    handlers, placeholder = _handlers(), logging.NullHandler()
    with settings.preserved(), streams.preserved():
        warnings.simplefilter("ignore")
        logging.disable()
        logging.root.addHandler(placeholder)  # `logging.basicConfig` would truncate the file of rank 0
        try:
            yield
        finally:
            logging.root.removeHandler(placeholder)
            inherited_handlers.update(_handlers() - handlers)


def library(name: str) -> Any:
    """Import a module."""
    if name not in sys.modules:
        with _quietly():
            importlib.import_module(name)
    return sys.modules[name]


def expect(submodules: list[str]) -> None:
    """Remember submodules for `complete`."""
    _expected.update(name for name in submodules if name not in sys.modules)


def complete() -> None:
    """Import the expected submodules of the packages that this rank uses."""
    for name in sorted(_expected):
        if name.rpartition(".")[0] in sys.modules:
            _expected.discard(name)
            try:
                library(name)
            except ImportError:  # the code may have meant an attribute with this name
                continue


def origin(module: Any) -> tuple[str, str | None, int]:
    """Return the arguments of `own_module` for a module of rank 0."""
    return module.__name__, vars(module).get("__file__"), id(module)


def own_module(name: str, file: str | None = None, identity: int = 0) -> Any:
    """Import a module of the program from the same file as rank 0, if this host has that file."""
    if name != "__main__" and file and os.path.exists(file):
        if parent := name.rpartition(".")[0]:
            own_module(parent)
        is_imported_again = _identities.setdefault(name, identity) != identity
        if is_imported_again or getattr(sys.modules.get(name), "__file__", None) != file:
            _identities[name] = identity
            _execute(name, file)
    elif name not in sys.modules:
        try:
            library(name)
        except ModuleNotFoundError as error:
            if file or error.name != name:
                raise
            sys.modules[name] = types.ModuleType(name)
    elif name == "__main__" and file:
        sys.modules[name].__file__ = file
    return sys.modules[name]


@contextlib.contextmanager
def _keeping_files() -> Iterator[None]:
    """If an import overwrites a file, rank 0's import has done that, and the script may have added to it."""
    original, is_active = builtins.open, True

    def open_without_overwriting(file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        if is_active and "w" in mode and not isinstance(file, int) and os.path.isfile(file):
            options["opener"] = lambda _, flags: os.open(os.devnull, flags)
        return original(file, mode, *args, **options)

    try:
        vars(builtins)["open"] = vars(io)["open"] = open_without_overwriting
        yield
    finally:
        vars(builtins)["open"] = vars(io)["open"] = original
        is_active = False


def _execute(name: str, file: str) -> None:
    spec: Any = importlib.util.spec_from_file_location(name, file)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        with _quietly(), _keeping_files():
            spec.loader.exec_module(module)
    except BaseException as error:
        del sys.modules[name]
        if isinstance(error, ImportError | KeyboardInterrupt):
            raise
        raise UsageError(
            f"importing {name!r} there has raised {error!r}. Each rank imports the module, so move that code "
            "into a function, or reload the module if you have edited it"
        ) from error
    parent, _, child = name.rpartition(".")
    if parent:
        setattr(sys.modules[parent], child, module)


def variables_of(name: str, file: str | None, identity: int) -> Any:
    """Return the global variables of an `own_module`."""
    return vars(own_module(name, file, identity))
