"""Along the other axes: functions that need some axes whole, and repeat along the rest."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

from dsm.numpy import division, memory
from dsm.numpy.blocks import Cut
from dsm.numpy.division import bind, divide, labels_besides
from dsm.numpy.job import Array, require


def on_axis(function: Any, a: Array, **arguments: Any) -> Any:
    """Divide a function that transforms each lane along `axis`, which is the last by default."""
    require("out" not in arguments)
    labels = labels_besides(a, [normalize_axis_index(arguments.get("axis", -1), a.ndim)])
    return divide(bind(function, {"a": Cut(a, labels), **arguments}), labels)


def transform(function: Any, a: Array, s: Any = None, axes: Any = ..., norm: Any = None) -> Any:
    """Divide a Fourier transform of several axes.  If the pages lie along one, take them one by one."""
    name = function.__name__
    if axes is ...:
        axes = division.signature(function).parameters["axes"].default
    require(axes is not None or s is None)
    axes = normalize_axis_tuple(range(a.ndim) if axes is None else list(axes), a.ndim)
    require(axes and (s is None or (len(s) == len(axes) and all(it > 0 for it in s))))
    if memory.spread_axis(a) not in axes:
        labels = labels_besides(a, axes)
        return divide(bind(function, {"a": Cut(a, labels), "s": s, "axes": axes, "norm": norm}), labels)
    *others, last = zip(axes, s or [None] * len(axes), strict=True)
    whole = np.fft.ifft if name.startswith("i") else np.fft.fft
    steps = [(getattr(np.fft, name[:-1]), *last), *((whole, *it) for it in reversed(others))]
    for step, axis, n in reversed(steps) if name.startswith("ir") else steps:
        a = on_axis(step, a, n=n, axis=axis, norm=norm)
    return a


def on_matrices(*cores: int) -> Callable[..., Any]:
    """Return the pattern of a function of stacked matrices.  `cores` has each result's further axes."""

    def pattern(function: Any, a: Array, **arguments: Any) -> Any:
        require(type(a) is np.ndarray and a.ndim > 2 and arguments.keys() <= {"b", "UPLO", "upper", "n"})
        require(arguments.get("n") != 1)  # the first power is the array itself
        stack = tuple(range(2 - a.ndim, 0))
        if "b" in arguments:
            require(type(b := arguments["b"]) is np.ndarray and 2 <= b.ndim <= a.ndim)
            arguments["b"] = Cut(b, (*range(2 - b.ndim, 0), None, None))
        call = bind(function, {"a": Cut(a, (*stack, None, None)), **arguments})
        require(memory.spread_axis(a) < len(stack))
        return divide(call, *(stack + (None,) * it for it in cores))

    return pattern


def cross(function: Any, a: Any, b: Any) -> Any:
    """`numpy.cross` along the last axis."""
    cuts = [Cut(it, labels_besides(it, [it.ndim - 1])) for it in map(np.asarray, (a, b))]
    return divide(
        bind(function, dict(zip("ab", cuts, strict=True))), max((it.labels for it in cuts), key=len)
    )
