"""A variable of a netCDF file, through xarray, which decodes packing, missing values and times."""

import contextlib
import warnings
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.system.files import staging
from dsm.worker.files.formats import source, target
from dsm.worker.files.formats.source import Description, Source
from dsm.worker.files.formats.target import Sink, Target

#: For opening a file without reading or decoding values.  `xarray.open_groups` ignores ``decode_cf=False``.
RAW = dict.fromkeys(
    (
        "mask_and_scale",
        "decode_times",
        "decode_timedelta",
        "decode_coords",
        "concat_characters",
        "cache",
        "create_default_indexes",
    ),
    False,
)
_FILTERS = "zlib", "complevel", "shuffle", "fletcher32"


@contextlib.contextmanager
def open_array(path: str, key: str | None) -> Iterator[Source]:
    """Open a variable by its name, such as ``"tas"`` or ``"group/tas"``."""
    netcdf, xarray = (source.library(it, "netcdf", path) for it in ("netCDF4", "xarray"))
    with contextlib.ExitStack() as stack:
        groups: dict[str, Any] = {}
        data = []
        for folder, group in xarray.open_groups(path, engine="netcdf4", **RAW).items():
            prefix = f"{folder}/".lstrip("/")
            groups |= dict.fromkeys((prefix + it for it in group.variables), stack.enter_context(group))
            data += [prefix + it for it in data_variables(xarray, group)]
        key = source.only_key(path, data) if key is None else key.lstrip("/")
        if key not in groups:
            raise source.unknown_key(path, key, groups)
        _check_length(netcdf, path, key)
        encoding = groups[key].variables[name := key.rpartition("/")[2]].encoding
        options = {"netcdf": {it: encoding[it] for it in _FILTERS if it in encoding}}
        yield decoded(xarray, groups[key], name, encoding.get("chunksizes"), options)


def _check_length(netcdf: Any, path: str, key: str) -> None:
    """Beyond the end of a classic file, the library reads zeros.  Beyond the end of a buffer, it fails."""
    memory = np.memmap(path, mode="r")
    if bytes(memory[:3]) != b"CDF":
        return
    try:
        with netcdf.Dataset(path, memory=memory) as file:
            if file[key].size:
                file.set_auto_maskandscale(False)
                file[key][(-1,) * file[key].ndim]
    except RuntimeError:
        raise source.refusal(path, "it is truncated. Restore the file") from None
    except PermissionError:  # the library reads the header in blocks, which can pass the end of a tiny file
        pass


def data_variables(xarray: Any, raw: Any) -> list[str]:
    """Return the names of a dataset's variables that are not coordinates, their bounds or projections."""
    with warnings.catch_warnings(action="ignore"):  # about those that a file names but lacks
        roles = xarray.decode_cf(raw, decode_times=False, decode_coords="all", mask_and_scale=False)
    return list(roles.data_vars)


def decoded(xarray: Any, raw: Any, name: str, chunks: Any, options: dict[str, Any]) -> Source:
    """Decode one variable of a dataset by the CF conventions.  An error in another one does not matter."""
    stored = raw.variables[name]
    bounded = {each: it for each, it in raw.variables.items() if it.attrs.get("bounds") == name}
    inherited = {
        each: it.attrs[each] for it in bounded.values() for each in it.attrs.keys() & {"units", "calendar"}
    }
    alone = xarray.Dataset({"_": stored})
    alone["_"].attrs = inherited | stored.attrs
    variable = xarray.decode_cf(alone, decode_coords=False).variables["_"]
    chunks = chunks and chunks[: variable.ndim]

    def describe() -> Description:
        others = raw.drop_vars([name, *data_variables(xarray, raw)])
        unrelated = [
            it for it, each in others.variables.items() if each.dims and {*each.dims}.isdisjoint(stored.dims)
        ]
        coordinates = others.drop_vars(unrelated).load().drop_encoding()
        coordinates.encoding["unlimited_dims"] = {*raw.encoding.get("unlimited_dims", ())} & {*stored.dims}
        attributes = {
            it: each
            for it, each in stored.attrs.items()
            if variable.dtype.kind not in "mM" or it not in ("units", "calendar")
        }
        return Description(
            stored.dtype.newbyteorder("="), chunks, attributes, variable.dims, coordinates, options
        )

    return Source(
        variable.shape, variable.dtype, lambda tile: variable[tile].values, chunks, describe=describe
    )


@contextlib.contextmanager
def create(path: str, folder: str, targets: dict[str, Target]) -> Iterator[list[Sink]]:
    """Add variables to a copy of the file."""
    netcdf = source.library("netCDF4", "netcdf", path)
    with staging.next_version(path, folder) as staged, netcdf.Dataset(staged, "a") as file:
        yield [_variable(file, key, it) for key, it in targets.items()]


def _variable(file: Any, key: str, it: Target) -> Sink:
    if it.dtype.kind not in "iuf":
        raise ValueError(f"netCDF has no dtype {it.dtype}. Convert the array to numbers, or use zarr")
    folder, _, name = target.required_key(key).rpartition("/")
    group = file.createGroup(folder) if folder else file
    dimensions, coordinates, encoding = it.dimensions(name), it.coordinates(), it.encoding()
    unlimited = () if coordinates is None else coordinates.encoding["unlimited_dims"]
    for each, coordinate in () if coordinates is None else coordinates.variables.items():
        _add_coordinate(group, each, coordinate, unlimited)
    if name in group.variables:
        variable = group[name]
        encoding = _reused(variable, it)
    else:
        if coordinates is not None:
            group.setncatts(coordinates.attrs | group.__dict__)
        _add_dimensions(group, dict(zip(dimensions, it.shape, strict=True)), unlimited)
        options = it.like.options.get("netcdf", {}) | {"chunksizes": it.chunks}
        variable = _add(group, name, encoding.dtype, dimensions, encoding.attributes, **options)
    variable.set_auto_maskandscale(False)
    chunks = variable.chunking()

    def write(tile: source.Tile, values: Any) -> None:
        variable[tile or ...] = encoding.encode(values)

    return Sink([key], write, chunks if type(chunks) is list else None)


def _reused(variable: Any, it: Target) -> target.Encoding:
    """Prepare an existing variable for new values.  netCDF cannot delete it, so it keeps its encoding."""
    for name in variable.__dict__.keys() & target.RANGES:
        variable.delncattr(name)
    attributes = dict(variable.__dict__)
    encoding = Target(it.shape, it.dtype, Description(variable.dtype, attributes=attributes)).encoding()
    is_alike = not it.like.dimensions or (
        (tuple(it.like.dimensions), it.like.attributes.get("units"))
        == (variable.dimensions, attributes.get("units"))
    )
    fits = variable.shape == it.shape and np.can_cast(encoding.dtype, variable.dtype, "equiv")
    if not (is_alike and fits and encoding.attributes.keys() == attributes.keys()):
        raise ValueError(f"its variable {variable.name!r} exists in another form. Use another key or file")
    return encoding


def _add(
    group: Any, name: str, dtype: Any, dimensions: Any, attributes: dict[str, Any], **options: Any
) -> Any:
    dtype = str if dtype.kind in "OU" else dtype.newbyteorder("=")
    variable = group.createVariable(
        name, dtype, dimensions, fill_value=attributes.get("_FillValue"), **options
    )
    variable.setncatts({each: it for each, it in attributes.items() if each != "_FillValue"})
    variable.set_auto_maskandscale(False)
    return variable


def _add_dimensions(group: Any, sizes: dict[str, int], unlimited: Any) -> None:
    for name, length in sizes.items():
        if name not in group.dimensions:
            group.createDimension(name, None if name in unlimited else length)
        elif len(group.dimensions[name]) not in (0, length):
            raise ValueError(f"its dimension {name!r} has another length than {length}. Use another file")


def _add_coordinate(group: Any, name: str, coordinate: Any, unlimited: Any) -> None:
    if name not in group.variables:
        _add_dimensions(group, dict(coordinate.sizes), unlimited)
        _add(group, name, coordinate.dtype, coordinate.dims, coordinate.attrs)[...] = coordinate.values
        return
    group[name].set_auto_maskandscale(False)
    group[name].set_auto_chartostring(False)
    target.check_coordinate(name, group[name][...], group[name].__dict__, coordinate)
