"""The form in which `dsm.numpy` exports its own version of one of numpy's functions."""

import functools
import importlib
from collections.abc import Callable
from typing import Any


class Replacement(functools.partial[Any]):
    """Calls a wrapper, and has the name and documentation of numpy's function.  numba compiles the latter."""

    __wrapped__: Callable[..., Any]
    __name__: str

    @property
    def _numba_type_(self) -> Any:
        context = importlib.import_module("numba.core.registry").cpu_target.typing_context
        return context.resolve_value_type(self.__wrapped__)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("__wrapped__"), name)

    def __reduce__(self) -> Any:
        return self.__name__

    def __repr__(self) -> str:
        return repr(self.__wrapped__)


def replacement(
    wrapper: Callable[..., Any], function: Callable[..., Any], module: str, name: str
) -> Replacement:
    """Return what a module exports under a name instead of a function."""
    made = Replacement(wrapper)
    vars(made).update(__wrapped__=function, __doc__=function.__doc__, __module__=module, __name__=name)
    return made
