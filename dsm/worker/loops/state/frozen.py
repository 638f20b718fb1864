"""Records the inputs of a function when numba first compiles it, which may be long before a parallel call.

``import dsm`` installs this hook, so the module imports the rest only when it is needed.
"""

import contextlib
import functools
import sys
from typing import Any

from dsm.worker.compat.import_hooks import when_imported

_DISPATCHERS = {"numba.core.dispatcher": "Dispatcher", "numba.np.ufunc.ufuncbuilder": "UFuncDispatcher"}


def install() -> None:
    """Watch numba, whether it is imported before or after this call."""
    when_imported(_DISPATCHERS, _wrap)
    for module in list(sys.modules.values()) if "numba" in sys.modules else ():
        for value in list(getattr(module, "__dict__", {}).values()):
            if type(value).__name__ == "CPUDispatcher" and value.overloads:
                _record(value)


def _wrap(module: Any) -> None:
    cls = getattr(module, _DISPATCHERS[module.__name__])
    original = cls.compile

    @functools.wraps(original)
    def compile(self: Any, *args: Any, **options: Any) -> Any:
        if not self.overloads:
            _record(self)
        return original(self, *args, **options)

    cls.compile = compile


def _record(function: Any) -> None:
    from dsm.worker.loops.process import program
    from dsm.worker.runtime.current import current_node

    node = current_node()
    is_rank_0 = node is None or node._dispatcher is not None
    if is_rank_0 and program.is_own(program.module_of(function.py_func)):
        with contextlib.suppress(Exception):  # a parallel call reports what cannot be sent
            from dsm.worker.loops.state import reach

            reach.record_inputs(function)
