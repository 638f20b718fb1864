"""Lets functions that numba compiles use a `Node` or a `Group`.  Only numba causes the import of this module.

Compiled code holds the Python object and calls its methods, so errors and Ctrl-C end it as they do elsewhere.
"""

from __future__ import annotations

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


def _call(method: str, context: Any, builder: Any, signature: Any, values: Any) -> Any:
    """Emit a call of the group's method.  It takes the interpreter's lock, so ``nogil=True`` works too."""
    api, (kind, *kinds), (value, *arguments) = context.get_python_api(builder), signature.args, values
    state = api.gil_ensure()
    boxed = []
    for each, argument in zip(kinds, arguments, strict=True):
        context.nrt.incref(builder, each, argument)  # boxing takes a reference
        boxed.append(api.from_native_value(each, argument))
    result = api.call_method(
        cgutils.create_struct_proxy(kind)(context, builder, value=value).group, method, boxed
    )
    for argument in boxed:
        api.decref(argument)
    native = cgutils.alloca_once(builder, context.get_value_type(signature.return_type))
    with cgutils.if_likely(builder, cgutils.is_not_null(builder, result)):
        builder.store(api.to_native_value(signature.return_type, result).value, native)
        api.decref(result)
    has_failed = api.c_api_error()
    api.gil_release(state)
    with cgutils.if_unlikely(builder, has_failed):
        context.call_conv.return_exc(builder)
    return builder.load(native)


@intrinsic
def _barrier(_: Any, group: Any) -> Any:
    return types.intp(group), lambda *given: _call("barrier", *given)


@intrinsic
def _allreduce(_: Any, group: Any, value: Any, op: Any) -> Any:
    kind = types.unliteral(value)
    result = types.int64 if isinstance(kind, types.Boolean) else kind
    if isinstance(kind, types.Integer) and kind.bitwidth < 64:  # as in numba's own arithmetic
        result = types.int64
    return result(group, kind, types.unicode_type), lambda *given: _call("allreduce", *given)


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
