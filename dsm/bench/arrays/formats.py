"""Saves and loads compressed zarr, HDF5 and Parquet: on two nodes, with the library alone, and with Dask."""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

import dsm
from dsm.bench.arrays import whole, whole_programs
from dsm.bench.harness.processes import result_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, mean_ratio, rounds
from dsm.errors import DSMError, UsageError
from dsm.system.processes import proc
from dsm.system.processes.interpreter import module_command

#: By suffix: a function that saves an array, and one that loads it.
type Way = dict[str, tuple[Callable[[str, Any], Any], Callable[[str], Any]]]

_ELEMENTS = 2**27
_CHUNK = 2**20
_ROUNDS = 3
_TIMEOUT_S = 300.0
_SAMPLE_S = 0.02
_LIBRARIES = "zarr", "h5py", "pyarrow.parquet", "pyarrow"


def _values(np: Any, **options: Any) -> Any:
    """Return readings with three digits.  They nearly repeat, so they compress very well."""
    return np.rint(np.sin(np.arange(_ELEMENTS, dtype=float, **options)) * 500)


def _library() -> Way:
    zarr, h5py, pq, pa = map(importlib.import_module, _LIBRARIES)

    def save_hdf5(path: str, a: Any) -> None:
        with h5py.File(path, "w") as file:
            dataset = file.create_dataset("a", a.shape, a.dtype, chunks=_CHUNK, compression="lzf")
            for start in range(0, len(a), 4 * _CHUNK):
                dataset[start : start + 4 * _CHUNK] = np.asarray(a[start : start + 4 * _CHUNK])

    def load_hdf5(path: str) -> Any:
        with h5py.File(path) as file:
            return file["a"][:]

    return {
        "zarr": (
            lambda path, a: zarr.create_array(path, name="a", data=a, chunks=(_CHUNK,)),
            lambda path: zarr.open_group(path)["a"][:],
        ),
        "h5": (save_hdf5, load_hdf5),
        "parquet": (
            lambda path, a: pq.write_table(pa.table({"a": a}), path, _CHUNK),
            lambda path: pq.read_table(path)["a"].to_numpy(),
        ),
    }


def _read_hdf5(path: str, rows: slice) -> Any:
    with importlib.import_module("h5py").File(path) as file:
        return file["a"][rows]


def _dask() -> Way:
    """Dask cannot send an open HDF5 file to its workers, so each task opens it, and the client writes."""
    dask, da, dd = map(importlib.import_module, ("dask", "dask.array", "dask.dataframe"))

    def load_hdf5(path: str) -> Any:
        length = min(4 * _CHUNK, _ELEMENTS)
        tasks = (dask.delayed(_read_hdf5)(path, slice(it, it + length)) for it in range(0, _ELEMENTS, length))
        return da.concatenate([da.from_delayed(it, (length,), float) for it in tasks])

    return {
        "zarr": (
            lambda path, a: da.to_zarr(a, path, "a", chunks=(_CHUNK,)),
            lambda path: _persisted(da.from_zarr(path, "a", chunks=4 * _CHUNK)),
        ),
        "h5": (_library()["h5"][0], lambda path: _persisted(load_hdf5(path))),
        "parquet": (
            lambda path, a: dd.from_dask_array(a[:, None], ["a"]).to_parquet(path, write_index=False),
            lambda path: _persisted(dd.read_parquet(path)["a"]),
        ),
    }


def _persisted(collection: Any) -> Any:
    importlib.import_module("distributed").wait(collection := collection.persist())
    return collection


def _dsm(folder: str) -> Way:
    """Small files from the libraries give the chunks and the compression.  Parquet has parts, as in Dask."""
    library = importlib.import_module("dsm.numpy")
    for suffix, (save, _) in _library().items():
        save(f"{folder}/like.{suffix}", np.zeros(_CHUNK))

    def save_alike(path: str, a: Any) -> None:
        library.save(
            path + "/" * path.endswith(".parquet"), a, key="a", like=f"{folder}/like{Path(path).suffix}"
        )

    return dict.fromkeys(_library(), (save_alike, library.load))


def _memory() -> int:
    """Return the machine's private and shared memory, without its cache of files."""
    memory = proc.memory()
    return memory["AnonPages"] + memory["Shmem"]


@contextlib.contextmanager
def _measuring(results: dict[str, tuple[float, int]], name: str) -> Iterator[None]:
    """Record the seconds, and the largest growth of memory."""
    # A hypervisor takes free memory away, and returning it can take longer than a load.  Without this, the
    # time would depend on how much each way happens to have freed in its previous step.
    np.ones(2 * _ELEMENTS)
    samples, done = [_memory()], threading.Event()

    def sample() -> None:
        while not done.wait(_SAMPLE_S):
            samples.append(_memory())

    (thread := threading.Thread(target=sample)).start()
    started = time.perf_counter()
    try:
        yield
    finally:
        seconds = time.perf_counter() - started
        done.set()
        thread.join()
    results[name] = seconds, max(*samples, _memory()) - samples[0]


def main(name: str) -> None:
    """Print the seconds and the memory of each step of one way."""
    results: dict[str, tuple[float, int]] = {}
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir="."))
        if name == "dsm":
            node = stack.enter_context(dsm.start(workers=2, nodes=2))
            node.parallel(lambda: all(map(importlib.import_module, (*_LIBRARIES, "pyarrow.dataset"))))
            way, a = _dsm(folder), _values(importlib.import_module("dsm.numpy"))
        elif name == "Dask":
            whole_programs.start_dask(stack)
            client = importlib.import_module("distributed").get_client()
            client.run(lambda: all(map(importlib.import_module, (*_LIBRARIES, "dask.dataframe"))))
            way, a = _dask(), _persisted(_values(importlib.import_module("dask.array"), chunks=4 * _CHUNK))
        else:
            way, a = _library(), _values(np)
        loaded = []  # an array that was freed meanwhile would hide the next one's memory
        for suffix, (save, load) in way.items():
            with _measuring(results, f"save {suffix}"):
                save(f"{folder}/a.{suffix}", a)
            with _measuring(results, f"load {suffix}"):
                loaded.append(load(f"{folder}/a.{suffix}"))
        sums = (abs(it).sum() for it in (a, *loaded))
        if len({float(np.asarray(it.compute() if name == "Dask" else it)) for it in sums}) != 1:
            raise DSMError(f"{name} has loaded other values than it has saved")
    print(msgspec.json.encode(results).decode())


def _formats(progress: Progress) -> Iterator[BenchRow]:
    if not all(importlib.util.find_spec(it.partition(".")[0]) for it in _LIBRARIES):
        raise UsageError("cannot measure formats: a library is missing. Run pip install 'dsm[bench]'")
    runs: dict[str, list[Any]] = {
        "dsm": [],
        "the library": [],
        **({} if whole.missing_dask() else {"Dask": []}),
    }
    for _ in rounds("formats", progress, _ROUNDS):
        for name, results in runs.items():
            results.append(result_of(module_command(__name__, name, str(_ELEMENTS)), _TIMEOUT_S))
    own = runs.pop("dsm")
    for name, results in runs.items():
        rows = []
        for step in own[0]:
            values, baselines = ([run[step][0] * 1000 for run in it] for it in (own, results))
            rows.append(combine(f"{step} against {name}", "ms", values, baselines))
        yield from rows
        yield mean_ratio(f"geometric mean against {name}", rows)
    peak = max(it / (8 * _ELEMENTS) + step.startswith("save") for run in own for step, (_, it) in run.items())
    yield BenchRow("peak memory over the array", peak, "ratio", note=whole.missing_dask())


ROWS = {"formats": _formats}

if __name__ == "__main__":
    _ELEMENTS = int(sys.argv[2])
    main(sys.argv[1])
