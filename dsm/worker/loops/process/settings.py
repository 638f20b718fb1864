"""Applies the serial part's changes of process-wide settings on the other ranks.

Each row of the table reads a dict of settings from a module.  Only the changed items travel, so a rank keeps
its own values of the others.  A rank applies them once it has imported the module.
"""

import contextlib
import contextvars
import functools
import logging
import operator
import os
import pickle
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

from dsm.system.processes import proc
from dsm.worker.compat.import_hooks import when_imported
from dsm.worker.loops.process import program

type Values = dict[Any, Any]


class _Row(NamedTuple):
    #: The values must be copies, or immutable.
    read: Callable[[Any], Values]
    #: It gets the changed items, with None for those that no longer exist.
    write: Callable[[Any, Values], object]
    #: For a module that most programs import: functions of C whose results change when a setting does.
    probes: Callable[[Any], list[Callable[[], Any]]] | None = None


def _getters(obj: Any, *names: str) -> list[Callable[[], Any]]:
    return [functools.partial(getattr, obj, name) for name in names]


def _read_os(_: Any) -> Values:
    values: Values = vars(os.environ)["_data"].copy()  # its own copy() takes as long as a barrier
    os.umask(umask := os.umask(0o077))
    values["umask"] = umask
    try:
        values["directory"] = os.getcwd(), os.stat(".").st_ino  # it may have been created anew
    except OSError:
        values["directory"] = None
    return values


def _write_os(_: Any, values: Values) -> None:
    for name, value in values.items():
        if name == "umask":
            os.umask(value)
        elif name == "directory":
            _change_directory(value and value[0])
        elif value is None:
            os.environb.pop(name, None)
        else:
            os.environb[name] = value
    if b"TZ" in values:
        time.tzset()


_directories: list[str | None] = []


def _change_directory(path: str | None) -> None:
    """A host that lacks rank 0's first directory uses its own instead.  For any other, it finds no files."""
    if not _directories:
        _directories[:] = path, os.getcwd()
    try:
        os.chdir(path or "")
    except OSError:
        with tempfile.TemporaryDirectory() as empty:
            os.chdir((path == _directories[0] and _directories[1]) or empty)


def _read_sys(_: Any) -> Values:
    return {"path": sys.path[:], "argv": sys.argv[:], "recursion": sys.getrecursionlimit()}


_first_path = sys.path[:]


def _write_sys(_: Any, values: Values) -> None:
    if "path" in values:  # another host may have its libraries elsewhere
        path = [it for it in values["path"] if it in _first_path or not _is_other_python(it)]
        sys.path[:] = path + [it for it in _first_path if it not in path]
    sys.argv = values.get("argv", sys.argv)
    sys.setrecursionlimit(values.get("recursion", sys.getrecursionlimit()))


def _is_other_python(folder: Any) -> bool:
    found = re.search(r"/python(3\.\d+)(/|$)", str(folder))
    return found is not None and found[1] != "{}.{}".format(*sys.version_info)


class _Named(type):
    """Matches a category of warnings by its name, because importing its library can take seconds."""

    def __subclasscheck__(cls, other: type) -> bool:
        return any((it.__module__, it.__qualname__) == (cls.__module__, cls.__name__) for it in other.__mro__)


class _Filters(list[Any]):
    def __reduce__(self) -> tuple[Any, ...]:
        return _filters, ([(*it[:2], (it[2].__module__, it[2].__qualname__), *it[3:]) for it in self],)


def _filters(rows: list[Any]) -> list[Any]:
    def category(module: str, name: str) -> Any:
        known = module != "__main__" and program.find(sys.modules.get(module), name)
        return known or _Named(name, (Warning,), {"__module__": module})

    return [(*it[:2], category(*it[2]), *it[3:]) for it in rows]


def _write_filters(warnings: Any, values: Values) -> None:
    warnings.resetwarnings()
    warnings.filters.extend(values["filters"])


def _read_levels(_: Any) -> Values:
    """Every change of a level empties the root logger's cache."""
    cache = vars(logging.root)["_cache"]
    if (levels := cache.get(__name__)) is None:
        loggers = {"": logging.root} | dict(logging.root.manager.loggerDict)
        found = {name: getattr(it, "level", 0) for name, it in loggers.items()}
        levels = {name: level for name, level in found.items() if level or not name}
        cache[__name__] = levels = levels | {None: logging.root.manager.disable}
    return cast(Values, levels)


def _write_levels(_: Any, values: Values) -> None:
    for name, level in values.items():
        if name is None:
            logging.disable(level)
        else:
            logging.getLogger(name).setLevel(level or logging.NOTSET)


def _read_numpy(numpy: Any) -> Values:
    return {"errors": numpy.geterr(), "call": numpy.geterrcall(), "print": numpy.get_printoptions()}


def _write_numpy(numpy: Any, values: Values) -> None:
    numpy.seterr(**values.get("errors", {}))
    numpy.seterrcall(values.get("call", numpy.geterrcall()))
    numpy.set_printoptions(**values.get("print", numpy.get_printoptions()))


def _read_decimal(decimal: Any) -> Values:
    arguments = decimal.getcontext().__reduce__()[1]
    return {"context": (*arguments[:-2], [], arguments[-1])}  # without the flags of past operations


def _write_locale(locale: Any, values: Values) -> None:
    with contextlib.suppress(locale.Error):  # another host may lack it
        locale.setlocale(locale.LC_ALL, values["all"])


_TORCH = {
    "get_default_dtype": "set_default_dtype",
    "is_grad_enabled": "set_grad_enabled",
    "is_anomaly_enabled": "set_anomaly_enabled",
    "are_deterministic_algorithms_enabled": "use_deterministic_algorithms",
    "get_float32_matmul_precision": "set_float32_matmul_precision",
}
_TORCH_BY_DEVICE = {"get_autocast_dtype": "set_autocast_dtype", "is_autocast_enabled": "set_autocast_enabled"}


def _read_torch(torch: Any) -> Values:
    values: Values = {(name,): getattr(torch, name)() for name in _TORCH}
    if hasattr(torch, "get_autocast_dtype"):  # since PyTorch 2.4
        values |= {(it, on): getattr(torch, it)(on) for it in _TORCH_BY_DEVICE for on in ("cpu", "cuda")}
    return values


def _write_torch(torch: Any, values: Values) -> None:
    for (name, *device), value in values.items():
        if getattr(torch, name)(*device) != value:  # some of these import much of PyTorch
            getattr(torch, (_TORCH | _TORCH_BY_DEVICE)[name])(*device, value)


def _read_pandas(pandas: Any) -> Values:
    options = pandas._config.config._global_config
    groups = ("mode", "future", "compute", "display")
    return {
        f"{it}.{name}": value
        for it in groups
        for name, value in options.get(it, {}).items()
        if type(value) is not dict
    }


def _write_pandas(pandas: Any, values: Values) -> None:
    current = _read_pandas(pandas)
    for name, value in values.items():
        if current.get(name, value) != value:  # a deprecated option would warn
            pandas.set_option(name, value)


def _read_plots(matplotlib: Any) -> Values:
    values = dict.copy(matplotlib.rcParams)
    del values["backend"], values["interactive"]  # only rank 0 has a display
    return values


_ROWS = {
    "os": _Row(
        _read_os, _write_os, lambda _: [*_getters(os.environ, "_data"), functools.partial(os.stat, ".")]
    ),
    "sys": _Row(_read_sys, _write_sys, lambda _: [*_getters(sys, "path", "argv"), sys.getrecursionlimit]),
    "warnings": _Row(
        lambda it: {"filters": _Filters(it.filters)}, _write_filters, lambda it: _getters(it, "filters")
    ),
    "logging": _Row(
        _read_levels, _write_levels, lambda _: [functools.partial(vars(logging.root)["_cache"].get, __name__)]
    ),
    "numpy": _Row(_read_numpy, _write_numpy, lambda _: [contextvars.copy_context]),
    "decimal": _Row(
        _read_decimal,
        lambda it, values: it.setcontext(it.Context(*values["context"])),
        lambda it: [contextvars.copy_context, it.getcontext().__reduce__],
    ),
    "locale": _Row(
        lambda it: {"all": it.setlocale(it.LC_ALL)},
        _write_locale,
        lambda it: [functools.partial(it._setlocale, it.LC_ALL)],
    ),
    "scipy.special": _Row(lambda it: it.geterr(), lambda it, values: it.seterr(**values)),
    "mpmath": _Row(
        lambda it: {"prec": it.mp.prec}, lambda it, values: setattr(it.mp, "prec", values["prec"])
    ),
    "sklearn": _Row(lambda it: it.get_config(), lambda it, values: it.set_config(**values)),
    "torch": _Row(_read_torch, _write_torch),
    "pandas": _Row(_read_pandas, _write_pandas),
    "xarray": _Row(
        lambda it: dict(it.get_options()), lambda it, values: it.core.options.OPTIONS.update(values)
    ),
    "matplotlib": _Row(_read_plots, lambda it, values: dict.update(it.rcParams, values)),
}


def read() -> dict[str, Values]:
    """Return the settings of all imported modules."""
    found, modules = {}, sys.modules
    for name, row in _ROWS.items():
        if name in modules:
            try:
                found[name] = row.read(modules[name])
            except AttributeError:  # it is still being imported, or is another module
                continue
    return found


class Reader:
    """`read` takes as long as two barriers.  This returns the previous result if no setting has changed."""

    def __init__(self) -> None:
        self._settings: dict[str, Values] = {}
        self._probes: list[Callable[[], Any]] = []
        self._values: list[Any] | None = None
        self._umask = 0o077

    def read(self) -> dict[str, Values]:
        """Return the settings of all imported modules."""
        if (umask := os.umask(self._umask)) != self._umask:
            os.umask(umask)
        else:
            try:
                if list(map(operator.call, self._probes)) == self._values:
                    return self._settings
            except OSError, ValueError:  # the directory is gone, or an array has no truth value
                pass
        self._values, self._settings, self._umask = None, read(), umask
        self._probes = [sys.modules.__len__]
        for name in self._settings:
            row, module = _ROWS[name], sys.modules[name]
            self._probes += row.probes(module) if row.probes else [functools.partial(row.read, module)]
        with contextlib.suppress(OSError):
            values = map(operator.call, self._probes)
            self._values = [each.copy() if type(each) in (list, dict) else each for each in values]
        return self._settings


def of_new_ranks(before_start: dict[str, Values], has_run_script: bool) -> dict[str, Values]:
    """Return the settings that need not travel, because new ranks have these or should keep their own.

    Those are the environment that the process has inherited, and what `dsm.start` has added to it.
    """
    now = read()
    if has_run_script:
        return now
    inherited = {os.fsencode(name): os.fsencode(it) for name, it in proc.environment(os.getpid()).items()}
    variables = inherited | difference(before_start, now).get("os", {})
    variables |= {name: it for name, it in now["os"].items() if type(name) is bytes and _is_for_launch(name)}
    return {"os": {name: it for name, it in variables.items() if it is not None}}


def _is_for_launch(variable: bytes) -> bool:
    """The launcher has read these, and has given each rank its own."""
    return variable.startswith(b"DSM_") or variable.endswith(b"_NUM_THREADS")


def difference(old: dict[str, Values], new: dict[str, Values]) -> dict[str, Values]:
    """Return the changes from one result of `read` to another."""
    changes = {}
    for module, values in new.items():
        before = old.get(module, {})
        changed = {name: it for name, it in values.items() if name not in before or before[name] != it}
        if changed := changed | dict.fromkeys(before.keys() - values.keys()):
            changes[module] = changed
    return changes


#: The changes for modules that this rank has yet to import.
_waiting: dict[str, list[bytes]] = {}
#: Inside `preserved`: the settings to restore.
_saved: list[dict[str, Values]] = []


def follow() -> None:
    """Prepare a rank for `receive`."""
    when_imported(_ROWS, _on_import)


def _on_import(module: Any) -> None:
    for pickled in _waiting.pop(module.__name__, ()):
        _ROWS[module.__name__].write(module, pickle.loads(pickled))
    for saved in _saved:
        saved[module.__name__] = _ROWS[module.__name__].read(module)


def receive(changes: dict[str, bytes]) -> None:
    """Apply the pickled changes of each module.  Unpickling them may import it, so some have to wait."""
    for module, pickled in changes.items():
        _waiting.setdefault(module, []).append(pickled)
        if module in sys.modules:
            _on_import(sys.modules[module])


def restore(now: dict[str, Values], saved: dict[str, Values]) -> None:
    """Return to an earlier result of `read`."""
    for module, values in difference(now, saved).items():
        _ROWS[module].write(sys.modules[module], values)


@contextlib.contextmanager
def preserved() -> Iterator[None]:
    """Undo the block's changes."""
    _saved.append(saved := read())
    try:
        yield
    finally:
        _saved.pop()
        restore(read(), saved)
