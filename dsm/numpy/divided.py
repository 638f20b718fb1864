"""`Divided`, the class of large arrays, and the way from numpy's hooks to a pattern and back.

Patterns see only plain arrays.  If one fails before it has changed an array of the program, numpy runs the
call on rank 0.  So numpy decides what is an error, and raises its own exception.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dsm.errors import DSMError
from dsm.numpy import (
    blocks,
    division,
    elements,
    indexing,
    job,
    memory,
    operators,
    products,
    serial_calls,
    table,
    temporaries,
)
from dsm.numpy.job import Array
from dsm.worker.arrays import numpy_subscripts

_ndarray = np.ndarray
_BASIC = frozenset({int, slice, type(None), type(...), np.intp})
DECLINED: Any = object()


def attempt(pattern: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Return a pattern's result, or `DECLINED`."""
    if not job.can_divide():
        return DECLINED
    stores = job.stores
    try:
        return pattern(*args, **kwargs)
    except DSMError, MemoryError, FloatingPointError, Warning:
        raise
    except Exception:
        if job.stores != stores:
            raise
        return DECLINED


class Arguments:
    """The arguments of a call, with plain views in the place of divided arrays."""

    def __init__(self, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
        #: By the id of each plain array: that array, and the program's own.
        self._given: dict[int, tuple[Array, Array]] = {}
        self.is_large = self.has_foreign_arrays = False
        self.args = [blocks.replaced(it, self._strip) for it in args]
        self.kwargs = {name: blocks.replaced(it, self._strip) for name, it in kwargs.items()}

    def _strip(self, value: Any) -> Any:
        cls = type(value)
        if cls is Divided or cls is _ndarray:
            plain = value if cls is _ndarray else value.view(_ndarray)
            self._given[id(plain)] = self._given[id(value)] = plain, value
            self.is_large |= cls is Divided and memory.is_large(plain)
            return plain
        self.has_foreign_arrays |= hasattr(cls, "__array__") and not isinstance(value, np.generic)
        return value

    def attempt(self, pattern: Callable[..., Any], /, *first: Any) -> Any:
        """Try a pattern, unless the arrays are small or another library's object takes part."""
        if not self.is_large or self.has_foreign_arrays:
            return DECLINED
        return attempt(pattern, *first, *self.args, **self.kwargs)

    def finish(self, result: Any, function: Any, plain: Callable[[], Any] | None = None) -> Any:
        """Return the result of a pattern.  If that has declined, call `plain`, or else `function`."""
        if result is not DECLINED:
            return self.adopt(result, is_new=True)
        plain = plain or functools.partial(function, *self.args, **self.kwargs)
        if not self.is_large:
            return self.adopt(plain())
        with serial_calls.timed(function, [it for it, _ in self._given.values()]):
            return self.adopt(plain())

    def adopt(self, result: Any, is_new: bool = False) -> Any:
        """Return a large result as a divided array, and a small one as a plain array, private if `is_new`."""
        cls = type(result)
        if cls is not _ndarray and cls is not Divided:
            if isinstance(result, tuple | list) and any(isinstance(it, _ndarray) for it in result[:8]):
                return getattr(cls, "_make", cls)(self.adopt(it, is_new) for it in result)
            return result
        if id(result) in self._given:
            return self._given[id(result)][1]
        plain = result.view(_ndarray) if cls is Divided else result
        if not memory.is_large(plain):
            return plain.copy("K") if is_new and job.region_of(plain) else plain
        if not job.region_of(plain):
            if not self._may_move(plain) or (spread := attempt(division.copy, plain)) is DECLINED:
                return plain
            plain = spread
        return plain.view(Divided)

    def _may_move(self, array: Array) -> bool:
        """Return whether a copy may replace a private result.  A view of the program's data must stay."""
        owner = array
        while isinstance(owner.base, _ndarray):
            owner = owner.base
        if self.has_foreign_arrays or 0 in array.strides or not owner.flags.owndata:
            return False
        return (
            not any(np.may_share_memory(array, it) for it, _ in self._given.values())
            and array.flags.writeable
        )


def _by_name(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    parameters = (signature := division.signature(function)).parameters
    given = signature.bind(*args, **kwargs).arguments
    chosen = {name: it for name, it in given.items() if not _is_default(it, parameters[name].default)}
    return table.PATTERNS[function](function, **chosen)


def _is_default(value: Any, default: Any) -> bool:
    return value is default or (type(value) is type(default) is str and value == default)


def call(function: Any, args: Sequence[Any], kwargs: dict[str, Any], method: Any = None) -> Any:
    """Divide a function of the table.  Otherwise, run it or the `method` that it stands for."""
    given = Arguments(args, kwargs)
    plain = functools.partial(method or function, *given.args, **given.kwargs)
    return given.finish(given.attempt(_by_name, function), function, plain)


def create(function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Like `call`, for a function whose result may be large although its arguments are small."""
    given = Arguments(args, kwargs)
    has_pattern = function in table.PATTERNS and not given.has_foreign_arrays
    result = attempt(_by_name, function, *given.args, **given.kwargs) if has_pattern else DECLINED
    return given.finish(result, function)


def _is_basic(index: Any) -> bool:
    return _BASIC.issuperset(map(type, index)) if type(index) is tuple else type(index) in _BASIC


def _load(array: Array, index: Any) -> Any:
    given = Arguments((array, index), {})
    return given.finish(given.attempt(indexing.load), operator.getitem)


@operators.define
class Divided(_ndarray[Any, Any]):
    """A numpy array whose large calls run on all ranks.  It has no attribute that `numpy.ndarray` lacks."""

    __slots__ = ()

    def __array_ufunc__(self, ufunc: np.ufunc, method: Any, *inputs: Any, **options: Any) -> Any:
        temporary = temporaries.find(ufunc, inputs, self)  # before this function adds references
        temporary = [at for at in temporary if memory.is_only_view(inputs[at])]
        given = Arguments(inputs, options)
        pattern = table.UFUNC_PATTERNS.get(method)
        if ufunc.signature:
            pattern = products.matmul if ufunc is np.matmul and method == "__call__" else None
        elif temporary:
            pattern = functools.partial(elements.call_ufunc, spares=[given.args[at] for at in temporary])
        function = ufunc if method == "__call__" else getattr(ufunc, method)
        result = given.attempt(pattern, ufunc) if pattern else DECLINED
        return given.finish(result, function)

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if any(it.__array_function__ is not _ndarray.__array_function__ for it in {*types} - {Divided}):
            return NotImplemented
        if function is np.where and len(args) == 1:
            function = np.nonzero
        if function in table.PATTERNS:
            return call(function, args, kwargs, getattr(function, "_implementation", function))
        whole = functools.partial(super().__array_function__, function, types, args, kwargs)
        return Arguments(args, kwargs).finish(DECLINED, function, whole)

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = False) -> Any:
        return array[()] if return_scalar else array

    def __getitem__(self, index: Any) -> Any:
        if _is_basic(index):
            view = _ndarray.__getitem__(self, index)
            return view.view(_ndarray) if type(view) is Divided and not memory.is_large(view) else view
        return _load(self, index)

    def __setitem__(self, index: Any, values: Any) -> None:
        if not _is_basic(index):
            given = Arguments((self, index, values), {})
            result = given.attempt(indexing.assign)
        elif type(view := _ndarray.__getitem__(self, index)) is Divided and memory.is_large(view):
            given = Arguments((view, ..., values), {})
            result = given.attempt(lambda target, _, values: elements.assign(target, values))
        else:
            return _ndarray.__setitem__(self, index, values)
        given.finish(result, operator.setitem)

    def _convert(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        given = Arguments((self, *args), kwargs)
        return given.finish(given.attempt(elements.converted, method), method)

    def copy(self, *args: Any, **kwargs: Any) -> Any:
        """See `numpy.ndarray.copy`."""
        return self._convert(_ndarray.copy, *args, **kwargs)

    def astype(
        self, dtype: Any, order: Any = "K", casting: Any = "unsafe", subok: Any = True, copy: Any = True
    ) -> Any:
        """See `numpy.ndarray.astype`."""
        is_in_order = order not in ("C", "F") or self.flags[order]
        if casting == "same_value" or (not copy and is_in_order and np.can_cast(self.dtype, dtype, "no")):
            return Arguments((self,), {}).adopt(super().astype(dtype, order, casting, subok, copy))
        return self._convert(_ndarray.astype, dtype, order, casting)

    def flatten(self, order: Any = "C") -> Any:
        """See `numpy.ndarray.flatten`."""
        return self.copy().reshape(-1) if order == "C" else super().flatten(order)

    def ravel(self, order: Any = "C") -> Any:
        """See `numpy.ndarray.ravel`."""
        return self.flatten() if order == "C" and not self.flags.c_contiguous else super().ravel(order)

    def reshape(self, *shape: Any, **options: Any) -> Any:
        """See `numpy.ndarray.reshape`."""
        if self.flags.c_contiguous or options not in ({}, {"order": "C"}):
            return super().reshape(*shape, **options)
        try:
            return super().reshape(*shape, copy=False)
        except ValueError:
            pass
        return self.copy().reshape(*shape, **options)

    def fill(self, value: Any) -> None:
        """See `numpy.ndarray.fill`."""
        item = np.empty((), self.dtype)
        item.fill(value)
        self[...] = item

    def sort(self, axis: Any = -1, *args: Any, **kwargs: Any) -> None:
        """See `numpy.ndarray.sort`."""
        if axis is None or not self.flags.writeable:
            return super().sort(axis, *args, **kwargs)
        self[...] = np.sort(self, axis, *args, **kwargs)

    def __copy__(self) -> Any:
        return self.copy("K")

    def __deepcopy__(self, memo: Any) -> Any:
        return super().__deepcopy__(memo) if self.dtype.hasobject else self.copy("K")

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.view(_ndarray).__reduce_ex__(protocol)

    def __repr__(self) -> str:
        return repr(self.view(_ndarray))

    def __str__(self) -> str:
        return str(self.view(_ndarray))


def _method(name: str) -> Any:
    function, method = getattr(np, name), getattr(_ndarray, name)

    @functools.wraps(method)
    def divided(*args: Any, **kwargs: Any) -> Any:
        return call(function, args, kwargs, method)

    return divided


for _name in table.METHODS:
    setattr(Divided, _name, _method(_name))
numpy_subscripts.delegate(Divided, _load)
