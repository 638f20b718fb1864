"""Adapters for zarr, HDF5, netCDF, Parquet and numbered .npy files.

Each format's own library parses, decodes and encodes.  An adapter is a module with two functions:
`open_array` presents one array of a file as a `Source`, and `create` provides each new array's `Sink`.
"""

import glob
import os
import re
from types import ModuleType

from numpy.lib.format import MAGIC_PREFIX

from dsm.worker.files.formats import hdf5, netcdf, parquet, slices, zarr
from dsm.worker.files.formats import objects as objects
from dsm.worker.files.formats.source import Opener
from dsm.worker.files.formats.target import Creator

_BY_SUFFIX: dict[str, ModuleType] = {
    ".zarr": zarr,
    **dict.fromkeys((".h5", ".hdf5"), hdf5),
    **dict.fromkeys((".nc", ".nc4"), netcdf),
    **dict.fromkeys((".parquet", ".pq"), parquet),
}
_LIBRARIES = {None: "numpy", zarr: "zarr", hdf5: "h5py", netcdf: "netCDF4", parquet: "pyarrow"}


def _adapter(path: str) -> ModuleType | None:
    if any(os.path.exists(os.path.join(path, it)) for it in ("zarr.json", ".zarray", ".zgroup")):
        return zarr
    return _BY_SUFFIX.get(os.path.splitext(path.rstrip(os.sep))[1].lower())


def opener_of(path: str) -> Opener | None:
    """Return the function that opens a path's arrays; None if it is meant as one .npy file."""
    adapter = _adapter(path)
    if adapter and os.path.isfile(path):
        with open(path, "rb") as file:
            if file.read(len(MAGIC_PREFIX)) == MAGIC_PREFIX:  # a .npy file under another suffix
                return None
    if not adapter and not os.path.exists(path) and re.search(r"[*?[]", os.path.basename(path)):
        adapter = slices
    if not adapter and next(glob.iglob("**/*.parquet", root_dir=path, recursive=True), None):
        adapter = parquet
    return adapter.open_array if adapter else None


def creator_of(path: str) -> Creator | None:
    """Return the function that saves arrays to a path; None if it is meant as one .npy file."""
    adapter = _adapter(path) or (slices if "*" in os.path.basename(path) else None)
    if adapter is parquet and (path.endswith(os.sep) or os.path.isdir(path)):
        return parquet.create_parts
    return adapter.create if adapter else None


def library_of(path: str) -> str:
    """Return the module that saving to a path needs."""
    return _LIBRARIES[_adapter(path)]


def replaced_by_saving(path: str) -> str:
    """Return the file or folder that a save creates."""
    return os.path.dirname(path) if creator_of(path) is slices.create else path
