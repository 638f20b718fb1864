"""Pickles all that an object has, where the pickle of its library class would lose or distort a part."""

from typing import Any

import numpy as np

from dsm.worker.loops.process import program

_HOOKS = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
_OF_MASKED_ARRAYS = ("_mask", "_fill_value", "_hardmask", "_sharedmask")


def _library_base(cls: type) -> Any:
    return next(each for each in cls.__mro__ if not program.is_own_class(each))


def needs_help(cls: type) -> bool:
    """Return whether a class of the program leaves its pickle to a base that does not know it well enough."""
    own = [each for each in cls.__mro__ if program.is_own_class(each)]
    if not own or any(name in vars(each) for each in own for name in _HOOKS):
        return False
    return any("__getattr__" in vars(each) for each in own) or issubclass(cls, dict | list | np.ndarray)


def reduce(obj: Any) -> Any:
    """Like ``__reduce__``, but keep all attributes, and call no method that the program overrides."""
    cls = type(obj)
    base = _library_base(cls)
    if base is np.ndarray:
        return np.ndarray.view, (np.asarray(obj), cls), object.__getstate__(obj), None, None, _set_state
    reduced: list[Any] = [*obj.__reduce_ex__(5), None, None, None]
    build, args, state, *rest = reduced
    if build is cls:
        build, args = _bare, (cls, base, args)
    items = base.__iter__(obj) if rest[0] is not None else ()
    pairs = base.items(obj) if rest[1] is not None else ()
    state = state if hasattr(base, "__setstate__") else None
    return build, args, (state, list(items), list(pairs), object.__getstate__(obj)), None, None, _set_parts


def _bare(cls: Any, base: Any, args: tuple[Any, ...]) -> Any:
    obj = base.__new__(cls)
    base.__init__(obj, *args)
    return obj


def _set_parts(obj: Any, parts: tuple[Any, ...]) -> None:
    (state, items, pairs, attributes), base = parts, _library_base(type(obj))
    if state is not None:
        base.__setstate__(obj, state)
    _set_state(obj, attributes)
    for item in items:
        base.append(obj, item)
    for key, value in pairs:
        base.__setitem__(obj, key, value)


def _set_state(obj: Any, state: Any) -> None:
    """Restore the result of `object.__getstate__`."""
    variables, slots = state if type(state) is tuple else (state, {})
    if variables:
        object.__getattribute__(obj, "__dict__").update(variables)
    for name, value in slots.items():
        object.__setattr__(obj, name, value)


def reduce_masked(array: Any) -> Any:
    """Keep the kind of mask, and refer to the items if they are shared."""
    if type(array) is not np.ma.MaskedArray:
        return NotImplemented
    state = {name: vars(array)[name] for name in _OF_MASKED_ARRAYS}
    return np.ndarray.view, (np.asarray(array), type(array)), state, None, None, _set_state


def added_attributes(frame: Any) -> dict[str, Any]:
    """Return what the program has attached to an object of pandas."""
    return {name: it for name, it in vars(frame).items() if name[0] != "_" and not hasattr(type(frame), name)}


def reduce_frame(frame: Any) -> Any:
    """Keep the `added_attributes`."""
    if not (added := added_attributes(frame)):
        return NotImplemented
    build, args, state, *_ = frame.__reduce_ex__(5)
    return build, args, (state, [], [], added), None, None, _set_parts
