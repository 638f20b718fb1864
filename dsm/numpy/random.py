"""`numpy.random`, whose large results are spread over the ranks.  Rank 0 draws all the numbers."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.numpy import blocks, division, job, memory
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


def _in_pieces(draw: Callable[..., Any], shape: tuple[int, ...]) -> Any:
    out, _ = memory.allocate(shape, draw(size=0).dtype, along=0)
    items, length = out.reshape(-1), 4 * blocks.ROUND
    for start in range(0, len(items), length):
        division.send(items[start : start + length], draw(size=min(length, len(items) - start)))
    return out.view(Divided)


def _spreading(method: Any) -> Any:
    """Wrap a function that draws numbers."""
    signature = functools.partial(division.signature, method)

    @functools.wraps(method)
    def draw(*args: Any, **kwargs: Any) -> Any:
        if all(type(it) in (int, float) and abs(it) < memory.threshold for it in (*args, *kwargs.values())):
            return method(*args, **kwargs)
        given = Arguments(args, kwargs)
        if method.__name__ in _IN_PIECES and job.can_divide():
            named = signature().bind(*given.args, **given.kwargs).arguments
            shape = tuple(np.atleast_1d(named.pop("size", 0)).tolist())
            is_valid = all(type(it) is int and it > 0 for it in shape) and not any(
                map(np.ndim, named.values())
            )
            if is_valid and math.prod(shape) >= max(2, memory.threshold):
                return _in_pieces(functools.partial(method, **named), shape)
        return given.adopt(method(*given.args, **given.kwargs))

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
