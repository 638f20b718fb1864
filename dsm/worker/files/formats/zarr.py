"""An array of a zarr store, in format 2 or 3."""

import contextlib
import dataclasses
import functools
import importlib
import os
import pathlib
import posixpath
import types
import warnings
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.system.files import staging
from dsm.worker.files.formats import netcdf, source, target
from dsm.worker.files.formats.source import Description, Source
from dsm.worker.files.formats.target import Sink, Target

#: These attributes name other arrays that only describe the data.
_ROLES = "coordinates", "bounds", "grid_mapping"


@contextlib.contextmanager
def open_array(path: str, key: str | None) -> Iterator[Source]:
    """Open an array by its path in the store."""
    zarr = source.library("zarr", "zarr", path)
    array = root = zarr.open(zarr.storage.LocalStore(path, read_only=True), mode="r", use_consolidated=False)
    if isinstance(root, zarr.Group):
        key = source.only_key(path, _data(zarr, root)) if key is None else key.strip("/")
        if not isinstance(array := root.get(key), zarr.Array):
            raise source.unknown_key(path, key, _arrays(zarr, root))
    elif key is not None:
        raise source.refusal(path, "it is a single array, which has no key. Leave out key")
    files = [entry.path for entry in os.scandir(os.path.join(path, array.path))]
    options = {
        "zarr": {name: getattr(array, name) for name in ("compressors", "shards", "fill_value")}
        | {"zarr_format": array.metadata.zarr_format}
    }
    if key and _dimensions(array):  # xarray may have encoded it
        xarray, (group, _, name) = source.library("xarray", "zarr", path), key.rpartition("/")
        place = zarr.open_group(root.store, path=group, mode="r", use_consolidated=False)
        unnamed = [each for each, it in place.arrays() if it.ndim and not _dimensions(it)]
        raw = xarray.open_dataset(
            path, engine="zarr", group=group or None, consolidated=False, drop_variables=unnamed, **netcdf.RAW
        )
        found = netcdf.decoded(xarray, raw, name, array.chunks, options)
    elif names := target.ENCODINGS & array.attrs.keys():
        raise source.refusal(
            path, f"its array has the attribute {min(names)}, but is no variable of a group that xarray can "
            "decode. Read the stored values with node.from_array(None, zarr.open(path))"
        )  # fmt: skip
    else:
        like = Description(array.dtype, array.chunks, dict(array.attrs), _dimensions(array), options=options)
        found = Source(array.shape, array.dtype, array.__getitem__, array.chunks, describe=lambda: like)
        found.read_into = functools.partial(_read_into, zarr, array)
    yield dataclasses.replace(found, files=sorted(files))


def _read_into(zarr: Any, array: Any, tile: source.Tile, out: Any) -> None:
    buffer = zarr.core.buffer.default_buffer_prototype().nd_buffer.from_numpy_array(out)
    with _finishing_tasks():
        array.get_basic_selection(tile, out=buffer)


def _dimensions(array: Any) -> Any:
    return getattr(array.metadata, "dimension_names", None) or array.attrs.get("_ARRAY_DIMENSIONS") or ()


def _arrays(zarr: Any, group: Any) -> dict[str, Any]:
    return {name: it for name, it in group.members(max_depth=None) if isinstance(it, zarr.Array)}


def _data(zarr: Any, group: Any) -> list[str]:
    """Return the keys of the arrays that are not coordinates, their bounds or projections."""
    arrays = _arrays(zarr, group)
    named = {
        name
        for it in (group, *arrays.values())
        for role in _ROLES
        for name in str(it.attrs.get(role, "")).split()
    }
    return [key for key, it in arrays.items() if it.basename not in named.union(_dimensions(it))]


@contextlib.contextmanager
def create(path: str, folder: str, targets: dict[str, Target]) -> Iterator[list[Sink]]:
    """Build a new store, and then move it or its arrays to the path."""
    zarr, staged = source.library("zarr", "zarr", path), os.path.join(folder, "next")
    if any(os.path.exists(os.path.join(os.path.dirname(path), it)) for it in ("zarr.json", ".zgroup")):
        raise ValueError(
            "it lies in another store, whose metadata would be stale. Pass that store, and a key"
        )
    exists = os.path.exists(path) and bool(os.listdir(path))
    old = zarr.open(path, mode="r", use_consolidated=False) if exists else None
    if old is not None and isinstance(old, zarr.Group) == ([*targets] == [""]):
        raise ValueError("it is a group. Pass a key" if "" in targets else "it is one array. Leave out key")
    models = [it.like.options.get("zarr", {}).get("zarr_format") for it in targets.values()]
    version = old.metadata.zarr_format if old is not None else models[0] or 3
    names = {key: key if [*targets] == [""] else target.required_key(key) for key in targets}
    with warnings.catch_warnings(action="ignore", category=zarr.errors.ZarrUserWarning):
        if isinstance(old, zarr.Group):
            arrays = _arrays(zarr, old)
            targets = {key: _among(arrays, names[key], it) for key, it in targets.items()}
        yield [_sink(zarr, staged, key, names[key], version, it) for key, it in targets.items()]
        if isinstance(old, zarr.Group):
            _merge(zarr, staged, path, set(names.values()))
        else:
            if "" not in targets:
                zarr.consolidate_metadata(staged)  # xarray warns about a store without this
            staging.install(staged, path, replaces_folder=exists)


def _among(arrays: dict[str, Any], name: str, new: Target) -> Target:
    """Give an array dimensions that agree with those of its group.  Otherwise xarray cannot open it."""
    siblings = {key: it for key, it in arrays.items() if posixpath.dirname(key) == posixpath.dirname(name)}
    if not new.like.dimensions and any(map(_dimensions, siblings.values())):
        kept = _dimensions(siblings[name]) if name in siblings and siblings[name].shape == new.shape else ()
        new = dataclasses.replace(
            new, like=dataclasses.replace(new.like, dimensions=kept or new.dimensions(name))
        )
    lengths = dict(zip(new.like.dimensions, new.shape, strict=False))
    for key, it in siblings.items():
        for dimension, length in zip(_dimensions(it), it.shape, strict=False):
            if key != name and dimension and lengths.get(dimension, length) != length:
                raise ValueError(f"its dimension {dimension!r} has {length} items. Use another store")
    return new


def _sink(zarr: Any, store: str, key: str, name: str, version: int, it: Target) -> Sink:
    is_named = bool(name and it.like.dimensions)
    encoding = it.encoding() if is_named else target.Encoding(it.dtype, it.plain_attributes())
    attributes = {each: _plain(value) for each, value in encoding.attributes.items()}
    options = dict(it.like.options.get("zarr", {}))
    options = options if options.pop("zarr_format", None) == version else {}
    if options.get("shards") and it.chunks != tuple(it.like.chunks or ()):
        del options["shards"]
    fill, unwritten = attributes.pop("_FillValue", None), options.pop("fill_value", None)
    if is_named or it.like.stored is None or it.like.stored != it.dtype:  # xarray may take it for missing
        unwritten = fill
    if version == 2 and is_named:
        attributes["_ARRAY_DIMENSIONS"] = it.dimensions(name)
    elif version == 3 and it.like.dimensions:
        options["dimension_names"] = it.dimensions(name)
    if version == 3 and fill is not None:  # xarray has its own notation for it there
        coder = source.library("xarray.backends.zarr", "zarr", store).FillValueCoder
        attributes["_FillValue"] = coder.encode(fill, encoding.dtype)
    if is_named and (coordinates := it.coordinates()) is not None:
        _add_coordinates(coordinates, store, name.rpartition("/")[0], version)
    array = zarr.create_array(
        store, name=name or None, shape=it.shape, dtype=encoding.dtype, chunks=it.chunks or "auto",
        fill_value=unwritten, attributes=attributes, zarr_format=version, overwrite=True, **options,
    )  # fmt: skip
    # A chunk that equals the fill value is written too, because format 2 may have no such value.
    write = functools.partial(_write, array.with_config({"write_empty_chunks": True}), encoding)
    return Sink([key], write, array.shards or array.chunks, is_parallel=True)


def _plain(value: Any) -> Any:
    """Return an attribute in a form that JSON has."""
    value = value.tolist() if isinstance(value, np.ndarray | np.generic) else value
    if type(value) is list:
        return list(map(_plain, value))
    return os.fsdecode(value) if type(value) is bytes else value


def _add_coordinates(coordinates: Any, store: str, group: str, version: int) -> None:
    coordinates = coordinates.copy()
    for it in coordinates.variables.values():
        it.encoding["_FillValue"] = it.attrs.pop("_FillValue", None)
    coordinates.to_zarr(store, mode="a", group=group or None, consolidated=False, zarr_format=version)


def _write(array: Any, encoding: target.Encoding, tile: source.Tile, values: Any) -> None:
    with _finishing_tasks():
        array[tile] = encoding.encode(values)


@contextlib.contextmanager
def _finishing_tasks() -> Iterator[None]:
    """After an error, zarr continues with the other chunks.  They must not outlive their array or folder."""
    try:
        yield
    except BaseException:
        importlib.import_module("zarr.core.sync").sync(_other_tasks())
        raise


async def _other_tasks() -> None:
    asyncio = importlib.import_module("asyncio")
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)


def _merge(zarr: Any, staged: str, path: str, replaced: set[str]) -> None:
    """Move new arrays and coordinates into a store.  Its consolidated metadata would be stale meanwhile."""
    new = _arrays(zarr, zarr.open_group(staged))
    old = zarr.open_group(path, mode="r+", use_consolidated=False)
    for name, array in new.items():
        if not isinstance(found := old.get(name), zarr.Array) and os.path.exists(os.path.join(path, name)):
            raise ValueError(f"{name!r} is a group or another folder. Use another key")
        if found is not None and name not in replaced:
            wanted = types.SimpleNamespace(values=array[...], dtype=array.dtype, attrs=array.attrs)
            target.check_coordinate(name, found[...], found.attrs, wanted)
    folders = {os.path.join(path, it) for name in new for it in pathlib.PurePath(name).parents}
    staging.sync(staged)  # a full disk must show before the store changes
    with contextlib.ExitStack() as restore:
        for folder in sorted(map(os.path.normpath, folders)):
            if _drop_consolidated(zarr, folder):
                restore.callback(zarr.consolidate_metadata, folder)
        for name in sorted(new, key=replaced.__contains__):
            if name in replaced or name not in old:
                if "/" in name:
                    old.require_group(posixpath.dirname(name))
                staging.install(os.path.join(staged, name), os.path.join(path, name), name in replaced)


def _drop_consolidated(zarr: Any, folder: str) -> bool:
    """Remove a group's copy of its members' metadata, and return whether it had one."""
    if not os.path.isdir(folder) or zarr.open_group(folder, mode="r").metadata.consolidated_metadata is None:
        return False
    pathlib.Path(folder, ".zmetadata").unlink(missing_ok=True)
    zarr.open_group(folder, mode="r+", use_consolidated=False).update_attributes({})
    return True
