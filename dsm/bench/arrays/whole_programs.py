"""Five vectorized programs for numpy, `dsm.numpy` and `dask.array`, and the process that times them.

A program creates its arrays of about `size` elements, and returns a small result.  Dask's versions follow its
best practices: they create the data on the workers, persist what they reuse, and compute only results.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import os
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import msgspec
import numpy

import dsm

type Program = Callable[[Any, int], Any]

_STEPS = 10
_FEATURES = 64
_SAMPLES = 1024
#: Dask's chunks for each array.  Its default would put a whole array into one, and leave a worker idle.
_CHUNKS = 4
#: The size of an untimed run, in which the workers import modules.  Its arrays are too small to be reused.
_WARM_UP = 2**20


def _ramp(np: Any, length: int) -> Any:
    """Return the numbers below `length`.  Under Dask, all further arrays inherit their chunks."""
    options = {"chunks": math.ceil(length / _CHUNKS)} if np.__name__ == "dask.array" else {}
    return np.arange(length, dtype=float, **options)


def _table(np: Any, size: int, columns: int) -> Any:
    """Return irregular values.  Dask's random numbers would differ from numpy's."""
    return np.sin(np.outer(_ramp(np, size // columns), numpy.linspace(0.1, 3, columns)))


def _diffuse(u: Any) -> Any:
    u[1:-1, 1:-1] = (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:]) / 4
    return u


def heat(np: Any, size: int) -> Any:
    """Diffuse heat on a square."""
    u = _table(np, size, math.isqrt(size))
    for _ in range(_STEPS):
        _diffuse(u)
    return u.std(axis=0)


def heat_with_dask(da: Any, size: int) -> Any:
    """Exchange borders with `map_overlap`, because assigning slices would split the chunks in each step."""
    u = _table(da, size, math.isqrt(size))
    for _ in range(_STEPS):
        u = u.map_overlap(lambda block: _diffuse(block.copy()), depth={0: 1}, boundary="none", meta=u)
    return u.std(axis=0)


def distances(np: Any, size: int) -> Any:
    """Count points on a sphere by their distance from one place."""
    index = _ramp(np, size)
    latitude, longitude = np.arcsin(2 * index / size - 1), index * 2.4 % math.tau
    half = np.sin((latitude - 0.9) / 2) ** 2 + np.cos(latitude) * math.cos(0.9) * np.sin(longitude / 2) ** 2
    return np.histogram(2 * np.arcsin(np.sqrt(half)), bins=50, range=(0, math.pi))[0]


def correlation(np: Any, size: int) -> Any:
    """Standardize the columns of a table, and correlate them."""
    x = _table(np, size, 8 * _FEATURES)
    z = (x - x.mean(axis=0)) / x.std(axis=0)
    return z.T @ z / len(z)


def _descend(np: Any, x: Any, y: Any) -> Any:
    weights = numpy.zeros(_FEATURES)
    for _ in range(_STEPS):
        weights = weights - numpy.asarray((1 / (1 + np.exp(-(x @ weights))) - y) @ x) / len(x)
    return weights


def logistic(np: Any, size: int) -> Any:
    """Fit a logistic regression by gradient descent."""
    x = _table(np, size, _FEATURES)
    return _descend(np, x, x[:, 0] > x[:, 1])


def logistic_with_dask(da: Any, size: int) -> Any:
    """Keep the table on the workers, and compute one gradient in each step."""
    x = _table(da, size, _FEATURES).persist()
    return _descend(da, x, (x[:, 0] > x[:, 1]).persist())


def spectrum(np: Any, size: int) -> Any:
    """Average the power spectra of many signals."""
    signals = _table(np, size, _SAMPLES) * numpy.hanning(_SAMPLES)
    return (np.abs(np.fft.rfft(signals, axis=1)) ** 2).mean(axis=0)


PROGRAMS: dict[str, Program] = {it.__name__: it for it in (heat, distances, correlation, logistic, spectrum)}
#: Under Dask, the other programs are one graph without any change.
_WITH_DASK = PROGRAMS | {"heat": heat_with_dask, "logistic": logistic_with_dask}


def start_dask(stack: contextlib.ExitStack) -> None:
    dask, distributed = map(importlib.import_module, ("dask", "distributed"))
    # Dask would replace the settings of malloc that the other ways have.
    trim = "MALLOC_TRIM_THRESHOLD_"
    stack.enter_context(
        dask.config.set({f"distributed.nanny.pre-spawn-environ.{trim}": os.environ.get(trim)})
    )
    scratch = stack.enter_context(tempfile.TemporaryDirectory())  # Dask leaves lock files there
    stack.enter_context(dask.config.set(temporary_directory=scratch))
    cluster = distributed.LocalCluster(
        n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None
    )
    stack.enter_context(distributed.Client(stack.enter_context(cluster)))


def main(module: str, size: int) -> None:
    """Print the seconds and the result of each program, with `module` in the place of numpy."""
    measured = {}
    with contextlib.ExitStack() as stack:
        if module == "dsm.numpy":
            stack.enter_context(dsm.start(workers=2, nodes=2))
        elif module == "dask.array":
            start_dask(stack)
        np = importlib.import_module(module)
        numpy.asarray(spectrum(np, _WARM_UP))
        for name, program in (_WITH_DASK if module == "dask.array" else PROGRAMS).items():
            started = time.perf_counter()
            result = numpy.asarray(program(np, size))  # makes Dask compute
            measured[name] = time.perf_counter() - started, result.ravel().tolist()
    print(msgspec.json.encode(measured).decode())


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
