"""The .npy files that match a pattern, stacked in the order of their numbers."""

import contextlib
import functools
import glob
import itertools
import os
import re
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.system.files import staging
from dsm.worker.files import npy
from dsm.worker.files.formats import source
from dsm.worker.files.formats.source import Description, Source
from dsm.worker.files.formats.target import Sink, Target


@contextlib.contextmanager
def open_array(path: str, key: str | None) -> Iterator[Source]:
    """Open the files of a pattern such as ``scan/slice_*.npy``."""
    if key is not None:
        raise source.refusal(path, "a pattern stands for .npy files, which have no keys. Leave out key")
    folder, name = os.path.split(path)
    pattern = os.path.join(glob.escape(folder), name) if os.path.isdir(folder) else path
    files = _in_order(glob.glob(pattern))
    if not files:
        raise FileNotFoundError(f"cannot load {path!r}: no file matches this pattern")
    first, *_ = headers = list(map(_header, files))
    for file, it in zip(files, headers, strict=True):
        if it.shape != first.shape or not np.can_cast(it.dtype, first.dtype, "equiv"):
            raise source.refusal(
                path, f"{file!r} has {it.dtype} of shape {it.shape}, but {files[0]!r} has {first.dtype} of "
                f"shape {first.shape}. Use a pattern that matches only slices of one kind"
            )  # fmt: skip

    def read(tile: source.Tile) -> Any:
        chosen = zip(files[tile[0]], headers[tile[0]], strict=True)
        mapped = (np.memmap(file, it.dtype, "r", it.offset, it.shape, it.order) for file, it in chosen)  # type: ignore[call-overload]
        return np.stack([np.array(it[(*tile[1:], ...)]) for it in mapped])

    yield Source(
        (len(files), *first.shape),
        first.dtype,
        read,
        files=files,
        describe=lambda: Description(options={"slices": {"files": files}}),
    )


def _in_order(files: list[str]) -> list[str]:
    """Sort by value if the names differ in one number, which may have a sign and a fraction."""
    common = itertools.takewhile(lambda it: len({*it}) == 1, zip(*files, strict=False))
    start = len("".join(it[0] for it in common).rstrip("0123456789."))
    try:
        return sorted(files, key=lambda it: (float(os.path.splitext(it)[0][start:].replace("_", " ")), it))
    except ValueError:
        return sorted(files, key=source.by_number)


def _header(path: str) -> npy.NpyHeader:
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # opening a FIFO must not wait
    try:
        return npy.read_header(fd, path)
    finally:
        os.close(fd)


@contextlib.contextmanager
def create(path: str, folder: str, targets: dict[str, Target]) -> Iterator[list[Sink]]:
    """Write a new folder with a file for each row.  The star becomes its number, or that of the model."""
    (parent, pattern), it = os.path.split(path), targets.get("")
    if it is None or len(targets) > 1 or not it.shape or pattern.count("*") > 1:
        raise ValueError("a pattern stands for the rows of one array. Use one star, and no key")
    if os.path.exists(parent) and os.listdir(parent):
        raise ValueError("its folder has files, and many files cannot be replaced at once. Use a new folder")
    if parent == os.getcwd():
        raise ValueError("the new folder would replace the working directory. Use a subfolder")
    models = it.like.options.get("slices", {}).get("files", ())
    numbers = [(re.findall("[0-9]+", os.path.basename(each)) or [""])[-1] for each in models]
    if len({*numbers} - {""}) != it.shape[0] or numbers != sorted(numbers, key=source.by_number):
        numbers = list(map(str, range(it.shape[0])))
    os.mkdir(staged := os.path.join(folder, "next"))
    files = [os.path.join(staged, pattern.replace("*", each)) for each in numbers]
    yield [Sink([""], functools.partial(_write, files), (1, *it.shape[1:]), is_parallel=True)]
    staging.install(staged, parent)


def _write(files: list[str], tile: source.Tile, values: Any) -> None:
    for name, row in zip(files[tile[0]], values, strict=True):
        with open(name, "wb") as file:
            file.write(npy.encode_header(row := np.asarray(row, values.dtype, "C")))
            file.write(row.reshape(-1).view(np.uint8).data)
