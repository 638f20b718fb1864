"""Small files of each format."""

import os

import numpy as np
import pytest

from dsm.worker.files import reading

h5py, xarray, zarr, pa, pq = map(
    pytest.importorskip, ["h5py", "xarray", "zarr", "pyarrow", "pyarrow.parquet"]
)
CUBE = np.random.default_rng(0).normal(280, 5, (23, 11, 7)).round(2)


def load(path, key=None):
    request = reading.request_for(path, key)
    with request.open() as opened:
        return reading.read_privately(request, opened)


def assert_same(found, expected):
    np.testing.assert_array_equal(found, expected, strict=True)


def climate():
    values = np.where(CUBE > 285, np.nan, CUBE)
    days = np.datetime64("2000-01-01", "ns") + np.arange(23) * np.timedelta64(1, "D")
    dataset = xarray.Dataset({"tas": (("time", "y", "x"), values)}, {"time": days})
    dataset.tas.encoding = {"dtype": "i2", "scale_factor": 0.01, "add_offset": 280.0, "_FillValue": -32768}
    return dataset


def write_all():
    """Write one file of each format, and return the arguments that load it with the expected values."""
    zarr.open_group("a b.zarr").create_array("é/t", data=CUBE, chunks=(5, 4, 3))
    with h5py.File("SCAN.H5", "w") as file:
        file.create_dataset("entry/counts", data=CUBE.astype(">u2"), chunks=(23, 2, 2), compression="lzf")
    climate().to_netcdf("été.nc")
    pq.write_table(pa.table({"x": CUBE.ravel(), "y": CUBE.ravel()}), "t.parquet", row_group_size=300)
    os.mkdir("scan [1]")
    for number, values in enumerate(CUBE):
        np.save(f"scan [1]/slice_{number}.npy", np.asfortranarray(values) if number % 2 else values)
    return {
        ("a b.zarr", None): CUBE,
        ("SCAN.H5", "/entry/counts"): CUBE.astype("u2"),
        ("été.nc", "tas"): xarray.load_dataset("été.nc").tas.values,
        ("t.parquet", "y"): CUBE.ravel(),
        ("scan [1]/slice_*.npy", None): CUBE,
    }
