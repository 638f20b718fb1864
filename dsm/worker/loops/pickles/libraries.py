"""What particular libraries need: how to pickle their objects, and how to compare them.

The tables name a class by its package and name, and apply to its subclasses.  Nothing here imports a library.
"""

import copyreg
import functools
import gc
import io
import pickle
import sys
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from dsm.worker.arrays import reference
from dsm.worker.loops.pickles import instances
from dsm.worker.loops.process import program


def row_for[T](table: Mapping[str, T], cls: type) -> T | None:
    """Return a table's row for a class."""
    names = (f"{str(each.__module__).partition('.')[0]}.{each.__name__}" for each in cls.__mro__)
    return next((table[name] for name in names if name in table), None)


def call[T](function: Callable[..., T], args: tuple[Any, ...], keywords: dict[str, Any]) -> T:
    """Let a pickle pass keyword arguments."""
    return function(*args, **keywords)


# -- reducers, which work like ``__reduce__`` ----------------------------------------------------------------


def _exception(error: BaseException) -> Any:
    """The ``__init__`` of a subclass often takes other arguments than `args`."""
    has_own_method = isinstance(type(error).__reduce__, types.FunctionType)
    return NotImplemented if has_own_method else BareError(error).__reduce__()


class BareError:
    """Arrives as an exception that only its built-in base class has initialized."""

    def __init__(self, error: BaseException) -> None:
        self._error = error

    def __reduce__(self) -> tuple[Any, ...]:
        error, cls = self._error, type(self._error)
        base: Any = next(each for each in cls.__mro__ if each.__module__ == "builtins")
        _, args, *state = base.__reduce__(error)
        if isinstance(error, BaseExceptionGroup):
            args = error.message, list(error.exceptions)
        slots = {it: getattr(error, it) for it in vars(copyreg)["_slotnames"](cls) if hasattr(error, it)}
        attributes = {"args": error.args, **(state[0] if state else {}), **slots}
        return _bare_error, (cls, base, args), attributes, None, None, set_attributes


def _bare_error(cls: Any, base: Any, args: tuple[Any, ...]) -> Any:
    error = base.__new__(cls, *args)
    base.__init__(error, *args)
    return error


def set_attributes(obj: Any, attributes: dict[str, Any]) -> None:
    """Restore a state, even that of a frozen dataclass."""
    for name, value in attributes.items():
        object.__setattr__(obj, name, value)


def _file(file: io.IOBase) -> Any:
    for name in "stdout", "stderr":
        if file is getattr(sys, name):
            return getattr, (sys, name)
    return file.__reduce_ex__(5)  # cloudpickle would substitute the contents


def _refuse(obj: Any) -> Any:
    raise pickle.PicklingError(f"cannot pickle {obj!r}")


def _memory(view: memoryview) -> Any:
    return _view, (np.asarray(view), view.readonly)


def _view(array: Any, is_readonly: bool) -> memoryview:
    return memoryview(array).toreadonly() if is_readonly else memoryview(array)


def _weak_reference(weak: Any) -> Any:
    if weak() is None:
        raise pickle.PicklingError("cannot pickle a dead weak reference")
    return type(weak), (weak(),)


def _function(function: Any) -> Any:
    """The closure of a function with `functools.singledispatch` changes in every call with a new type."""
    return _single_dispatch, (dict(function.registry),)


def _single_dispatch(registry: dict[type, Any]) -> Any:
    function = functools.singledispatch(registry[object])
    for cls, implementation in registry.items():
        function.register(cls, implementation)
    return function


def is_single_dispatch(function: Any) -> bool:
    """Return whether a function travels like other objects, because `REDUCERS` describes it."""
    return bool(function.__code__.co_qualname == "singledispatch.<locals>.wrapper")


def _ufunc(ufunc: Any) -> Any:
    if not ufunc.__name__.endswith(" (vectorized)"):
        return NotImplemented
    identity = {} if ufunc.identity is None else {"identity": ufunc.identity}
    return call, (np.frompyfunc, (gc.get_referents(ufunc)[0], ufunc.nin, ufunc.nout), identity)


def compiled(function: Any) -> Any:
    """Reduce a function of numba, which would hide the Python function in a pickle of its own."""
    if not program.is_own(program.module_of(function)) and program.has_name(function):
        return function.__qualname__
    return call, (function._reduce_class()._rebuild, (), function._reduce_states())


def _tensor(tensor: Any) -> Any:
    """PyTorch omits the gradient."""
    has_gradient = tensor.is_leaf and tensor.grad is not None
    state = {"grad": tensor.grad} if has_gradient else None
    return *tensor.__reduce_ex__(5), state, None, None, set_attributes


def _storage(storage: Any) -> Any:
    """PyTorch would copy the bytes into the pickle, together with their address."""
    torch, untyped = sys.modules["torch"], getattr(storage, "_untyped_storage", storage)
    if (reduced := reference.reduce(storage)) is not NotImplemented or untyped.device.type != "cpu":
        return reduced
    memory = torch.empty(0, dtype=torch.uint8).set_(untyped).numpy()
    return _storage_in, (memory, torch.uint8 if untyped is storage else storage.dtype)


def _storage_in(memory: Any, dtype: Any) -> Any:
    torch = sys.modules["torch"]  # unpickling `dtype` has imported it
    untyped = torch.from_numpy(memory).untyped_storage()
    return torch.storage.TypedStorage(wrap_storage=untyped, dtype=dtype, _internal=True)


REDUCERS: dict[str, Callable[[Any], Any]] = {
    "builtins.BaseException": _exception,
    "builtins.function": lambda it: _function(it) if is_single_dispatch(it) else NotImplemented,
    "builtins.memoryview": _memory,
    "_io.TextIOWrapper": _file,
    "contextlib._GeneratorContextManager": lambda it: (type(it), (it.func, it.args, it.kwds)),
    "ctypes.CDLL": _refuse,  # its handle is an address
    "functools.cached_property": lambda it: (type(it), (it.func,), {"attrname": it.attrname}),  # no lock
    "typing.NewType": lambda it: (typing.NewType, (it.__name__, it.__supertype__)),
    "typing.TypeAliasType": lambda it: (type(it), (it.__name__, it.__value__)),
    "weakref.ReferenceType": _weak_reference,
    "weakref.WeakKeyDictionary": lambda it: (type(it), (dict(it),)),
    "weakref.WeakValueDictionary": lambda it: (type(it), (dict(it),)),
    "pandas.NDFrame": instances.reduce_frame,
    "numpy.MaskedArray": instances.reduce_masked,
    "numpy.ufunc": _ufunc,
    "numpy.vectorize": lambda it: (object.__new__, (type(it),), vars(it) | {"_ufunc": {}}),  # a cache
    "scipy.Normal": lambda it: (object.__new__, (type(it),), vars(it)),  # it would become a StandardNormal
    "numba.ReduceMixin": compiled,
    "torch.Tensor": _tensor,
    "torch.TypedStorage": _storage,
    "torch.UntypedStorage": _storage,
}


# -- the values of objects that rearrange their data, or count calls, when they are read ---------------------


def _frame(frame: Any) -> Any:
    columns = [frame] if frame.ndim == 1 else [column for _, column in frame.items()]
    values = [(column.name, column.array) for column in columns]
    return frame.axes, frame.attrs, instances.added_attributes(frame), values


def _sparse(matrix: Any) -> Any:
    entries = matrix.tocoo(copy=True)
    entries.sum_duplicates()
    entries.eliminate_zeros()
    return matrix.shape, np.array(entries.nonzero(), np.int64), entries.data


def _lazy_variables(before: Any, after: Any) -> tuple[Any, Any]:
    """Reading may have loaded the values from a file."""
    data = "data" if after._in_memory else "_data"
    return _both(lambda it: (it.dims, it.attrs, it.encoding, getattr(it, data)))(before, after)


def _both(describe: Callable[[Any], Any]) -> Callable[[Any, Any], tuple[Any, Any]]:
    return lambda before, after: (describe(before), describe(after))


#: From an object's copy before a call, and the object afterwards, these return two values to compare.
COMPARED: dict[str, Callable[[Any, Any], tuple[Any, Any]]] = {
    "pandas.NDFrame": _both(_frame),
    "pandas.NDArrayBacked": _both(lambda array: (array.dtype, array._ndarray)),
    "scipy._spbase": _both(_sparse),
    "sklearn.BinaryTree64": _both(lambda tree: tree.get_arrays()),
    "sklearn.BinaryTree32": _both(lambda tree: tree.get_arrays()),
    "sklearn._VectorizerMixin": _both(lambda it: vars(it) | {"_stop_words_id": None}),
    "matplotlib.Colormap": _both(lambda it: (it.name, it(np.arange(-1, it.N + 1)), it(np.nan))),
    "xarray.Variable": _lazy_variables,
}
