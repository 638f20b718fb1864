"""A dataset of an HDF5 file, through h5py."""

import contextlib
import functools
import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.system.files import staging
from dsm.worker.files.formats import source, target
from dsm.worker.files.formats.source import Description, Source
from dsm.worker.files.formats.target import Sink, Target

_FILTERS = "compression", "compression_opts", "shuffle", "fletcher32"
#: These attributes refer to other objects of their own file.
_LINKS = {"DIMENSION_LIST", "REFERENCE_LIST", "CLASS"}


@contextlib.contextmanager
def open_array(path: str, key: str | None) -> Iterator[Source]:
    """Open a dataset by its path in the file."""
    h5py = source.library("h5py", "hdf5", path)

    def datasets(file: Any) -> list[str]:
        names: list[str] = []
        file.visit(names.append)
        return [it for it in names if isinstance(file[it], h5py.Dataset)]

    with h5py.File(path) as file:
        if key is None:
            key = source.only_key(path, [it for it in datasets(file) if not file[it].is_scale])
        dataset = file.get(key)
        if not isinstance(dataset, h5py.Dataset):
            raise source.unknown_key(path, key, datasets(file))
        if dataset.shape is None:
            raise source.refusal(path, f"the dataset {key!r} has no shape. Pass another key")
        items = dataset.dtype.shape  # an item may be an array
        yield Source(
            dataset.shape + items, dataset.dtype.base, functools.partial(_read, dataset),
            dataset.chunks and dataset.chunks + items, describe=functools.partial(_describe, dataset),
        )  # fmt: skip


def _read(dataset: Any, tile: source.Tile) -> Any:
    return (
        dataset[tile[: dataset.ndim]][(..., *tile[dataset.ndim :])] if dataset.dtype.shape else dataset[tile]
    )


def _describe(dataset: Any) -> Description:
    attributes = {name: it for name, it in dataset.attrs.items() if name not in _LINKS}
    is_builtin = dataset.compression in (None, "gzip", "lzf", "szip")  # others come from plugins
    options = {name: getattr(dataset, name) for name in _FILTERS if is_builtin}
    return Description(dataset.dtype, dataset.chunks, attributes, options={"hdf5": options})


@contextlib.contextmanager
def create(path: str, folder: str, targets: dict[str, Target]) -> Iterator[list[Sink]]:
    """Add datasets to a copy of the file, because an interrupted change can ruin all of an HDF5 file."""
    h5py, sinks = source.library("h5py", "hdf5", path), []
    with staging.next_version(path, folder) as staged, h5py.File(staged, "a") as file:
        for key, it in targets.items():
            for part in itertools.accumulate((name := target.required_key(key)).split("/"), "{}/{}".format):
                if isinstance(file.get(part, getlink=True), h5py.ExternalLink | h5py.SoftLink):
                    raise ValueError(f"{part!r} is a link. Save to the file and key that it refers to")
            if isinstance(old := file.get(name), h5py.Group):
                raise ValueError(f"{name!r} is a group. Use another key")
            if old is not None and _is_linked(h5py, old):
                is_alike = old.shape == it.shape and np.can_cast(it.dtype, old.dtype, "equiv")
                if not is_alike or old.external or old.is_virtual:
                    raise ValueError(
                        f"other objects refer to {name!r}, which has another form. Use another key"
                    )
                sinks.append(Sink([key], old.__setitem__, old.chunks))
                continue
            if old is not None:
                del file[name]
            options = it.like.options.get("hdf5", {}) if it.chunks else {}
            dataset = file.create_dataset(name, it.shape, it.dtype, chunks=it.chunks, **options)
            dataset.attrs.update(it.like.attributes if "hdf5" in it.like.options else it.plain_attributes())
            if dataset.compression:
                compress = functools.partial(_compressed, it.chunks, options)
                sinks.append(
                    Sink([key], functools.partial(_write_chunks, dataset), it.chunks, compress=compress)
                )
            else:
                sinks.append(Sink([key], dataset.__setitem__, it.chunks))
        yield sinks


def _is_linked(h5py: Any, dataset: Any) -> bool:
    """Return whether deleting a dataset would break a dimension scale, or leave its other names behind."""
    return bool(_LINKS & dataset.attrs.keys() or h5py.h5o.get_info(dataset.id).rc > 1)


def _compressed(chunks: Any, options: dict[str, Any], tile: source.Tile, values: Any) -> list[Any]:
    """Let HDF5 compress a tile in memory, and return the position, filter mask and bytes of each chunk."""
    with source.library("h5py", "hdf5", "").File.in_memory() as file:
        dataset = file.create_dataset(
            "tile", data=values, chunks=chunks, maxshape=[None] * values.ndim, **options
        )
        corners = itertools.product(*(range(0, *it) for it in zip(values.shape, chunks, strict=True)))
        return [(at, *dataset.id.read_direct_chunk(at)) for at in corners]


def _write_chunks(dataset: Any, tile: source.Tile, chunks: list[Any]) -> None:
    for corner, mask, data in chunks:
        dataset.id.write_direct_chunk(
            [it.start + at for it, at in zip(tile, corner, strict=True)], data, mask
        )
