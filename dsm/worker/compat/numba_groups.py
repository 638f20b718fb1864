"""Lets functions that numba compiles use a `Node` or a `Group`.  Only numba causes the import of this module.

Compiled code holds the Python object and calls its methods, so errors and Ctrl-C end it as they do elsewhere.
"""

from __future__ import annotations

import numbers
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any

from numba import types
from numba.core import cgutils, errors
from numba.core.imputils import lower_constant
from numba.extending import (
    NativeValue,
    box,
    intrinsic,
    make_attribute_wrapper,
    models,
    overload_method,
    register_model,
    unbox,
)

from dsm.base.arguments import short_repr
from dsm.errors import UsageError


class GroupType(types.Type):
    """numba's type of nodes and groups."""

    def __init__(self) -> None:
        super().__init__(name="dsm.Group")


GROUP = GroupType()
_MEMBERS = [
    ("rank", types.intp),
    ("size", types.intp),
    ("group", types.pyobject),
    ("owner", types.MemInfoPointer(types.voidptr)),  # keeps the object alive
]


@register_model(GroupType)
class _GroupModel(models.StructModel):
    def __init__(self, manager: Any, kind: GroupType) -> None:
        super().__init__(manager, kind, _MEMBERS)


make_attribute_wrapper(GroupType, "rank", "rank")
make_attribute_wrapper(GroupType, "size", "size")


@unbox(GroupType)
def _unbox(kind: GroupType, group: Any, c: Any) -> NativeValue:
    native = cgutils.create_struct_proxy(kind)(c.context, c.builder)
    for name in "rank", "size":
        with c.builder.if_then(c.builder.not_(c.pyapi.c_api_error())):
            number = c.pyapi.object_getattr_string(group, name)
            with cgutils.if_likely(c.builder, cgutils.is_not_null(c.builder, number)):
                setattr(native, name, c.unbox(types.intp, number).value)
                c.pyapi.decref(number)
    has_failed = c.pyapi.c_api_error()
    with c.builder.if_then(c.builder.not_(has_failed)):
        native.group = group
        native.owner = c.pyapi.nrt_meminfo_new_from_pyobject(
            c.context.get_constant_null(types.voidptr), group
        )
    return NativeValue(native._getvalue(), is_error=has_failed)


@box(GroupType)
def _box(kind: GroupType, value: Any, c: Any) -> Any:
    group = cgutils.create_struct_proxy(kind)(c.context, c.builder, value=value).group
    c.pyapi.incref(group)
    c.context.nrt.decref(c.builder, kind, value)
    return group


@lower_constant(GroupType)
def _refuse_constant(*_: Any) -> None:
    raise errors.TypingError("cannot use a node or group as a global variable. Pass it as an argument")


_failures = threading.local()


def _keep_failure(kind: type[BaseException], value: Any, traceback: TracebackType | None) -> None:
    _failures.last = (value if isinstance(value, kind) else kind(value)).with_traceback(traceback)


class _KeptError(Exception):
    """Compiled code can raise and catch only classes that it knows.  This one turns into the real error."""

    def __new__(cls, *_: object) -> Any:  # Python and numba call this several times for one error
        return getattr(_failures, "last", KeyboardInterrupt())


def _wait(group: Any) -> Any:
    return group.barrier()


def _reduce(group: Any, value: Any, op: str) -> Any:
    """Compiled code converts the result to the type of its own value, which must not change it."""
    result = group.allreduce(value, op)
    if isinstance(value, numbers.Integral):
        lowest = 0 if int(value) >= 2**63 else -(2**63)
        fits = isinstance(result, numbers.Integral) and lowest <= int(result) < lowest + 2**64
    else:
        fits = isinstance(result, numbers.Real if isinstance(value, numbers.Real) else numbers.Complex)
    if not fits:
        raise UsageError(
            f"cannot return {short_repr(result)} to compiled code that has passed a value of type "
            f"{type(value).__name__}. Pass the same type on all ranks, and use floats for large sums"
        )
    return result


def _call(function: Callable[..., Any], context: Any, builder: Any, signature: Any, values: Any) -> Any:
    """Emit a call of a function of this module.  It takes the interpreter's lock, so ``nogil=True`` works."""
    api, (kind, *kinds), (value, *arguments) = context.get_python_api(builder), signature.args, values
    state = api.gil_ensure()
    boxed = []
    for each, argument in zip(kinds, arguments, strict=True):
        context.nrt.incref(builder, each, argument)  # boxing takes a reference
        boxed.append(api.from_native_value(each, argument))
    group = cgutils.create_struct_proxy(kind)(context, builder, value=value).group
    result = api.call_function_objargs(_address_of(function, context, builder), [group, *boxed])
    for argument in boxed:
        api.decref(argument)
    native = cgutils.alloca_once(builder, context.get_value_type(signature.return_type))
    with cgutils.if_likely(builder, cgutils.is_not_null(builder, result)):
        builder.store(api.to_native_value(signature.return_type, result).value, native)
        api.decref(result)
    has_failed = api.c_api_error()
    with cgutils.if_unlikely(builder, has_failed):
        _take_failure(api, context, builder)
    api.gil_release(state)
    with cgutils.if_unlikely(builder, has_failed):
        context.call_conv.return_user_exc(builder, _KeptError, ())
    return builder.load(native)


def _address_of(function: Callable[..., Any], context: Any, builder: Any) -> Any:
    """Emit a borrowed reference to a function, which its module keeps alive."""
    api = context.get_python_api(builder)
    found = api.unserialize(api.serialize_object(function))
    api.decref(found)
    return found


def _take_failure(api: Any, context: Any, builder: Any) -> None:
    """Emit code that passes Python's pending exception to `_keep_failure`."""
    places = [cgutils.alloca_once(builder, api.pyobj) for _ in range(3)]
    api.err_fetch(*places)
    parts = list(map(builder.load, places))
    given = [builder.select(cgutils.is_null(builder, it), api.borrow_none(), it) for it in parts]
    api.decref(api.call_function_objargs(_address_of(_keep_failure, context, builder), given))
    for part in parts:
        api.decref(part)
    api.err_clear()  # another signal may have interrupted the call


@intrinsic
def _barrier(_: Any, group: Any) -> Any:
    return types.intp(group), lambda *given: _call(_wait, *given)


@intrinsic
def _allreduce(_: Any, group: Any, value: Any, op: Any) -> Any:
    kind = types.unliteral(value)
    result = types.int64 if isinstance(kind, types.Boolean) else kind
    if isinstance(kind, types.Integer) and kind.bitwidth < 64:  # as in numba's own arithmetic
        result = types.int64
    return result(group, kind, types.unicode_type), lambda *given: _call(_reduce, *given)


@overload_method(GroupType, "barrier")
def _overload_barrier(group: Any) -> Any:
    def barrier(group: Any) -> Any:
        return _barrier(group)

    return barrier


@overload_method(GroupType, "allreduce")
def _overload_allreduce(group: Any, value: Any, op: Any = "sum") -> Any:
    if not isinstance(value, types.Number | types.Boolean):
        raise errors.TypingError(f"cannot reduce a value of type {value} in compiled code. Pass a number")

    def allreduce(group: Any, value: Any, op: Any = "sum") -> Any:
        return _allreduce(group, value, op)

    return allreduce
