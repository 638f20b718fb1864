"""`numpy.random`, whose large results are spread over the ranks.  Rank 0 draws all the numbers."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from dsm.numpy import blocks, divided, division, job, memory, serial_calls
from dsm.numpy.divided import Arguments, Divided
from dsm.numpy.replacement import replacement

#: Several calls of these give the same numbers as one, so rank 0 never holds the whole result.
_IN_PIECES = {
    "exponential", "gamma", "lognormal", "normal", "poisson", "random", "random_sample", "standard_normal",
    "uniform",
}  # fmt: skip
#: These take the shape as their arguments.
_SHORTHANDS = {"rand": "random_sample", "randn": "standard_normal"}
_DRAW_NOTHING = {"seed", "get_state", "set_state", "spawn", "bytes", "bit_generator"}


def _in_pieces(method: Any, /, *args: Any, **kwargs: Any) -> Any:
    named = division.signature(method).bind(*args, **kwargs).arguments
    shape = memory.large_shape(named.pop("size"))
    job.require(not any(np.ndim(it) for name, it in named.items() if name != "dtype"))
    out, _ = memory.allocate(shape, method(**named, size=0).dtype, along=0)
    items, length = out.reshape(-1), 4 * blocks.ROUND
    for start in range(0, len(items), length):
        division.send(items[start : start + length], method(**named, size=min(length, len(items) - start)))
    return out


def _draw(method: Any, args: Any, kwargs: Any) -> Any:
    if method.__name__ == "shuffle":  # a list must stay the program's own
        return method(*[it.view(np.ndarray) if type(it) is Divided else it for it in args], **kwargs)
    given, result = Arguments(args, kwargs), divided.DECLINED
    if method.__name__ in _IN_PIECES:
        result = divided.attempt(_in_pieces, method, *given.args, **given.kwargs)
    return given.adopt(method(*given.args, **given.kwargs) if result is divided.DECLINED else result)


def _spreading(method: Any) -> Any:
    """Wrap a function that draws numbers."""

    @functools.wraps(method)
    def draw(*args: Any, **kwargs: Any) -> Any:
        if all(type(it) in (int, float) and abs(it) < memory.threshold for it in (*args, *kwargs.values())):
            return method(*args, **kwargs)
        with serial_calls.timed(method, ()):
            return _draw(method, args, kwargs)

    return draw


class _Generator(np.random.Generator):
    """A generator with wrapped methods."""

    def __init__(self, bit_generator: np.random.BitGenerator) -> None:
        super().__init__(bit_generator)
        plain = np.random.Generator(bit_generator)
        vars(self).update({name: _spreading(getattr(plain, name)) for name in _drawing(np.random.Generator)})


@functools.cache
def _drawing(cls: type) -> list[str]:
    return [name for name in vars(cls) if not name.startswith("_") and name not in _DRAW_NOTHING]


@functools.wraps(np.random.default_rng)
def default_rng(seed: Any = None) -> np.random.Generator:
    made = np.random.default_rng(seed)
    return made if made is seed else _Generator(made.bit_generator)


def _shorthand(name: str) -> Any:
    draw = __getattr__(_SHORTHANDS[name])
    return lambda *shape: draw(shape) if shape else draw()


def __getattr__(name: str) -> Any:
    found = getattr(np.random, name)
    if name in _drawing(np.random.RandomState):
        wrapper = _shorthand(name) if name in _SHORTHANDS else _spreading(found)
        found = globals()[name] = replacement(wrapper, found, __name__, name)
    return found


def __dir__() -> list[str]:
    return dir(np.random)


__all__ = list(np.random.__all__)
