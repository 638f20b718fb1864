"""Five programs that load in one line, compute and save in one line.  The usual readers check the results."""

import os

import numpy as np
import pytest

from formats.samples import assert_same, h5py, pa, pq, zarr

netcdf = pytest.importorskip("netCDF4")
pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata", "ignore:numpy.ndarray size changed")
RANDOM = np.random.default_rng


@pytest.fixture(params=[1, 3], ids=["1 node", "3 nodes"])
def program(run, request):
    """Run lines with tiles so small that each rank has several."""
    tiles = (
        "from dsm.worker.files.formats import source\nnode.parallel(setattr, source, '_TILE_BYTES', 2**19)\n"
    )
    return lambda *lines: run(tiles + "\n".join(lines), f"workers=3, nodes={request.param}")


def test_a_zarr_store_with_unwritten_chunks(program):
    data = RANDOM(0).normal(280, 5, (73, 96, 180)).round(2).astype("f4")
    made = zarr.open_group("in.zarr", mode="w").create_array(
        "tas", shape=data.shape, dtype="f4", chunks=(10, 48, 45), fill_value=np.nan,
        compressors=zarr.codecs.BloscCodec(cname="zstd", clevel=3), dimension_names=("time", "lat", "lon"),
        attributes={"units": "K"},
    )  # fmt: skip
    made[:20], made[30:], data[20:30] = data[:20], data[30:], np.nan
    program('a = np.load("in.zarr")', 'np.save("out.zarr", a - 280, key="anomaly", like="in.zarr")')
    saved = zarr.open_group("out.zarr", mode="r")["anomaly"]
    assert_same(saved[:], data - 280)
    assert (saved.chunks, saved.compressors, saved.attrs["units"]) == (made.chunks, made.compressors, "K")


def test_a_result_beside_a_big_endian_hdf5_dataset(program):
    data = RANDOM(0).poisson(40, (51, 150, 150)).astype(">u2")
    with h5py.File("scan.h5", "w") as file:
        made = file.create_dataset("entry/detector/counts", data=data, chunks=(4, 64, 64), compression="lzf")
        made.attrs["exposure"] = 0.5
    program(
        'a = np.load("scan.h5")',
        'np.save("scan.h5", a / np.float32(0.5), key="entry/result/rate", like="scan.h5")',
    )
    with h5py.File("scan.h5") as file:
        saved = file["entry/result/rate"]
        assert_same(saved[:], data * np.float32(2))
        assert_same(file["entry/detector/counts"][:], data)
        assert (saved.chunks, saved.compression, saved.attrs["exposure"]) == ((4, 64, 64), "lzf", 0.5)


def test_a_packed_netcdf_variable_with_land(program):
    packed = RANDOM(0).integers(-1500, 1500, (49, 90, 180), dtype="i2")
    packed[:, 25:50, 10:70] = -32768
    with netcdf.Dataset("sst.nc", "w") as file:
        for name, length in zip(("time", "lat", "lon"), packed.shape, strict=True):
            file.createDimension(name, None if name == "time" else length)
            file.createVariable(name, "f8", name)[:] = np.arange(length)
        file["time"].units = "days since 2000-01-01"
        made = file.createVariable("sst", "i2", ("time", "lat", "lon"), zlib=True, fill_value=-32768)
        made.setncatts({"scale_factor": np.float32(0.01), "add_offset": np.float32(288), "units": "K"})
        made.set_auto_maskandscale(False)
        made[:] = packed
    program('a = np.load("sst.nc")', 'np.save("warmer.nc", a + 1.5, key="sst", like="sst.nc")')
    with netcdf.Dataset("warmer.nc") as file:
        file.set_auto_maskandscale(False)
        assert_same(file["sst"][:], np.where(packed == -32768, packed, packed + 150))
        assert_same(file["time"][:], np.arange(49.0))
        assert (file["sst"].units, file["sst"]._FillValue, file["time"].units) == (
            "K",
            -32768,
            "days since 2000-01-01",
        )
        assert file["sst"].filters()["zlib"] and file.dimensions["time"].isunlimited()


def test_a_table_with_uneven_groups_and_late_nulls(program):
    random, count = RANDOM(0), 600_000
    when, band = (
        np.datetime64("2020-01-01", "us") + np.arange(count) * np.timedelta64(1, "ms"),
        random.choice([*"ugriz"], count),
    )
    energy, hits = random.lognormal(size=count), random.integers(1, 99, count, dtype="i4")
    missing = (np.arange(count) > 500_000) & (random.random(count) < 0.1)
    table = pa.table({"time": when, "energy": energy, "hits": pa.array(hits, mask=missing), "band": band})
    with pq.ParquetWriter("events.parquet", table.schema) as writer:
        for start, stop in (0, 90_000), (90_000, 95_000), (95_000, 400_000), (400_000, count):
            writer.write_table(table[start:stop])
    program(
        't = np.load("events.parquet", key=["time", "energy", "hits", "band"])',
        'np.save("rates.parquet/", {"time": t["time"], "band": t["band"], "rate": t["energy"] / t["hits"]})',
    )
    assert pq.read_table("rates.parquet").equals(
        pa.table({"time": when, "band": band, "rate": pa.array(energy / hits, mask=missing)})
    )


def test_numbered_slices_without_leading_zeros(program):
    data = RANDOM(0).random((101, 80, 80), "f4")
    os.mkdir("slices")
    for number, values in enumerate(data):
        np.save(f"slices/slice_{number}.npy", values)
    program('a = np.load("slices/slice_*.npy")', 'np.save("roots/slice_*.npy", np.sqrt(a))')
    assert len(os.listdir("roots")) == len(data)
    for number, values in enumerate(data):
        assert_same(np.load(f"roots/slice_{number}.npy"), np.sqrt(values))
