"""`node.save` writes what each format's usual reader expects, and a failure leaves the old data."""

import contextlib
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm.worker.files import writing
from dsm.worker.files.formats.source import Description
from dsm.worker.files.formats.target import Target
from formats.samples import CUBE, assert_same, climate, h5py, load, pa, pq, write_all, xarray, zarr

pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata", "ignore:numpy.ndarray size changed")


PATHS = ["out.zarr", "out.h5", "out.nc", "out.parquet"]


def save(path, data, key=None, like=None):
    assert writing.save(None, path, data, key, like)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("dtype", ["f4", ">i2", "u8"])
def test_saving_keeps_the_other_arrays(path, dtype):
    values = CUBE.ravel().astype(dtype)
    save(path, {"a": values, "b": values[::-1]})
    save(path, values[::-1], "a")
    save(path, values, "c")
    for key, expected in {"a": values[::-1], "b": values[::-1], "c": values}.items():
        assert_same(load(path, key), expected.astype(dtype.strip(">")))
    assert os.listdir() == [path]


@pytest.mark.parametrize("path", PATHS[:3])
@pytest.mark.parametrize("values", [np.array(3.0), np.zeros((0, 3)), CUBE.T, np.zeros(5)], ids=np.shape)
def test_odd_shapes_come_back(path, values):
    save(path, values, "group/a")
    assert_same(load(path), values)


@pytest.mark.parametrize("model", ["in.nc", "2.zarr", "3.zarr"])
@pytest.mark.parametrize("path", ["out.nc", "out.zarr"])
def test_like_gives_packing_coordinates_and_attributes(model, path):
    dataset = climate().assign_attrs(title="run")
    dataset.tas.attrs["units"] = "K"
    if model == "in.nc":
        dataset.tas.encoding |= {"zlib": True, "chunksizes": (5, 4, 3)}
        dataset.to_netcdf(model, unlimited_dims="time")
    else:
        dataset.to_zarr(
            model, zarr_format=int(model[0]), encoding={"tas": dataset.tas.encoding | {"chunks": (5, 4, 3)}}
        )
    save(path, load(model) + 1.5, "tas", model)
    save(path, load(model), "old", model)
    with xarray.open_dataset(path) as found:
        xarray.testing.assert_allclose(found.tas, dataset.tas + 1.5)
        assert (found.title, found.tas.units, found.tas.encoding["dtype"]) == ("run", "K", "i2")
        assert tuple(found.old.encoding["preferred_chunks"].values()) == (5, 4, 3)


def test_like_gives_chunks_and_compression():
    write_all()
    save("SCAN.H5", CUBE, "entry/result/rate", "SCAN.H5")
    with h5py.File("SCAN.H5") as file:
        assert (file["entry/result/rate"].chunks, file["entry/result/rate"].compression) == (
            (23, 2, 2),
            "lzf",
        )
    codec = zarr.codecs.BloscCodec(cname="lz4")
    model = zarr.create_array(
        "m.zarr", data=CUBE, chunks=(2, 4, 7), shards=(8, 4, 7), compressors=codec, attributes={"a": 1}
    )
    save("n.zarr", -CUBE, like="m.zarr")
    assert zarr.open("n.zarr").metadata == model.metadata and (load("n.zarr") == -CUBE).all()
    save("u.parquet", CUBE.ravel(), "x", "t.parquet")
    assert pq.read_metadata("u.parquet").row_group(0).num_rows == 300


@pytest.mark.parametrize("path", ["out.nc", "out.zarr"])
@pytest.mark.parametrize("value", [1000, np.inf, 280 - 327.68])
def test_a_value_that_the_packing_would_distort_is_refused(path, value):
    climate().to_netcdf("in.nc")
    with pytest.raises(dsm.UsageError, match=f"{path}.*cannot represent"):
        save(path, np.where(CUBE > 290, value, CUBE), "tas", "in.nc")
    assert os.listdir() == ["in.nc"]


@pytest.mark.parametrize("path", ["out.nc", "out.zarr"])
def test_other_coordinates_are_refused(path):
    climate().to_netcdf("in.nc")
    climate().assign_coords(time=range(5, 28)).to_netcdf("other.nc")
    save(path, CUBE, "a", "in.nc")
    with pytest.raises(dsm.UsageError, match="coordinate 'time' differs"):
        save(path, CUBE, "b", "other.nc")
    with pytest.raises(dsm.UsageError, match="22 items along 'time'"):
        save(f"new_{path}", CUBE[1:], "b", "in.nc")


def test_a_table_keeps_nulls_text_and_times():
    pq.write_table(pa.table({"lists": [[1], None, [2, 3]]}), "t.parquet")
    save(
        "t.parquet",
        {"x": [1, np.nan, 2], "band": ["u", "größer", ""], "t": np.array([1, "NaT", 3], "M8[us]")},
    )
    table = pq.read_table("t.parquet")
    assert table.drop_columns("t").to_pydict() == {
        "lists": [[1], None, [2, 3]],
        "x": [1, None, 2],
        "band": ["u", "größer", ""],
    }
    assert table["t"].null_count == 1
    with pytest.raises(dsm.UsageError, match="other columns have 3 rows"):
        save("t.parquet", [1], "x")


def test_a_pattern_takes_the_models_numbers_and_a_new_folder():
    os.mkdir("in")
    for number in "007", "010":
        np.save(f"in/a_{number}.npy", CUBE)
    save("out/b_*.npy", -load("in/*.npy"), like="in/*.npy")
    assert (
        sorted(os.listdir("out")) == ["b_007.npy", "b_010.npy"] and (np.load("out/b_010.npy") == -CUBE).all()
    )
    with pytest.raises(dsm.UsageError, match="new folder"):
        save("out/b_*.npy", CUBE)


@pytest.mark.parametrize("path", PATHS[:3])
@pytest.mark.parametrize("key", ["../up", "a//b", "/"])
def test_a_key_stays_inside_the_file(path, key):
    with pytest.raises(dsm.UsageError, match="cannot name an array"):
        save(path, CUBE, key)
    assert not os.listdir()


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("is_killed", [False, True], ids=["full disk", "killed"])
def test_a_failure_leaves_the_old_data(path, is_killed):
    """Writing beyond the limit for files fails or, with the default action of SIGXFSZ, kills the process."""
    save(path, np.zeros(300_000), "a")
    script = f"""
import numpy, signal
from dsm.worker.files import writing
signal.signal(signal.SIGXFSZ, {signal.SIG_DFL if is_killed else signal.SIG_IGN})
writing.save(None, {path!r}, numpy.random.rand(300_000), "a", None)
"""

    def limit():
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, 100_000))
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    done = subprocess.run(
        [sys.executable, "-B", "-c", script], preexec_fn=limit, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == -signal.SIGXFSZ if is_killed else path in done.stderr.splitlines()[-1]
    assert_same(load(path, "a"), np.zeros(300_000))
    if is_killed:
        save(path, np.ones(300_000), "a")
    assert os.listdir() == [path]


@pytest.mark.parametrize("path", ["out.zarr", "out.h5"])
def test_saving_leaves_no_copy_on_rank_0(run, path):
    source = f"""
        a = np.arange(9e6).reshape(-1, 1000)
        np.save({path!r}, a, key="a")
        assert node.statistics().memory_used < a.nbytes / 2
    """
    run(source, "workers=3, nodes=3")
    assert_same(load(path), np.arange(9e6).reshape(-1, 1000))


def test_ranks_that_save_to_one_file_lose_no_array(python):
    Path("ranks.py").write_text(
        "import dsm; node = dsm.attach()\n"
        f"for path in {PATHS}: node.save(path, [node.rank] * 1000, key=f'a{{node.rank}}')"
    )
    python("-m", "dsm", "run", "-n", 3, "--nodes", 3, "ranks.py")
    assert [load(path, f"a{rank}")[0] for path in PATHS for rank in range(3)] == [0, 1, 2] * 4


def test_replacing_a_netcdf_variable_checks_the_coordinates():
    dataset = climate()
    dataset.tas.attrs["valid_range"] = [-1, 1]
    dataset.to_netcdf("in.nc")
    climate().assign_coords(time=range(23)).to_netcdf("other.nc")
    save("in.nc", CUBE, "tas")
    np.testing.assert_allclose(load("in.nc"), CUBE)
    with pytest.raises(dsm.UsageError, match="coordinate 'time' differs"):
        save("in.nc", CUBE, "tas", "other.nc")


@pytest.mark.parametrize("version", [2, 3])
def test_xarray_still_opens_its_store(version):
    climate().to_zarr("c.zarr", group="g", zarr_format=version)
    zarr.consolidate_metadata("c.zarr/g")
    save("c.zarr", {"g/tas": CUBE.astype(int), "g/new": np.arange(5)})
    for found in xarray.open_zarr("c.zarr", group="g"), xarray.open_zarr("c.zarr/g"):
        assert (
            found.tas.dims == ("time", "y", "x")
            and (found.tas == CUBE.astype(int)).all()
            and found.new.size == 5
        )
    with pytest.raises(dsm.UsageError, match="another store"):
        save("c.zarr/g/tas", CUBE)
    os.mkdir("c.zarr/notes")
    with pytest.raises(dsm.UsageError, match="another folder"):
        save("c.zarr", CUBE, "notes")


def test_replacing_a_column_changes_no_other():
    pandas = pytest.importorskip("pandas")
    times = pandas.date_range("2020", periods=2, tz="Europe/Paris", unit="us")
    frame = pandas.DataFrame({"x": [1, 2], "n": pandas.array([2**60 + 1, None]), "t": times}, ["a", "b"])
    frame.to_parquet("t.parquet", compression="zstd")
    save("t.parquet", {"x": [0.5, 1], "id": [b"a\0b", b"c"]})
    save("t.parquet", load("t.parquet", "t"), "t", "t.parquet")
    assert pandas.read_parquet("t.parquet").equals(frame.assign(x=[0.5, 1], id=[b"a\0b", b"c"]))
    assert pq.read_metadata("t.parquet").row_group(0).column(1).compression == "ZSTD"


def test_hdf5_links_and_open_files_are_refused():
    with h5py.File("a.h5", "w") as file:
        file["g"] = h5py.ExternalLink("raw.h5", "/")
        file.flush()
        with pytest.raises(dsm.UsageError, match="open for writing"):
            save("a.h5", CUBE, "b")
    with pytest.raises(dsm.UsageError, match="'g' is a link"):
        save("a.h5", CUBE, "g/d")


def test_a_folder_of_parts_has_its_rows_in_order():
    for values in CUBE.ravel(), np.zeros(0), -CUBE.ravel():
        save("out.parquet/", {"x": values})
        assert_same(pq.read_table("out.parquet")["x"].to_numpy(), values)
    with pytest.raises(dsm.UsageError, match="new parts would lack"):
        save("out.parquet", CUBE.ravel(), "y")


@pytest.mark.parametrize("path", ["out.zarr", "out.h5", "out.parquet/"])
def test_rank_0_writes_for_hosts_without_the_folder_or_the_library(run, path):
    with h5py.File("like.h5", "w") as file:
        file.create_dataset("a", 10**6, "f8", chunks=70_000, compression="gzip")
    source = f"""
        def lose_both():
            if node.rank == 1:
                os.path.isdir = lambda path: False
            if node.rank == 2:
                sys.modules.update(zarr=None, h5py=None, pyarrow=None)
        node.parallel(lose_both)
        np.save({path!r}, np.arange(7e6), key="a", like="like.h5")
    """
    run(source, "workers=3, nodes=3")
    assert_same(load(path), np.arange(7e6))


def test_nan_as_the_fill_value_of_integers_hides_no_value():
    like = Description(np.dtype("i2"), attributes={"scale_factor": 0.5, "_FillValue": np.nan})
    encoding = Target((2,), np.dtype(float), like).encoding()
    assert encoding.attributes == {"scale_factor": 0.5} and encoding.encode(np.arange(2.0)).tolist() == [0, 2]


@pytest.mark.parametrize("fails", [False, True])
def test_without_an_atomic_exchange_the_path_keeps_one_version(monkeypatch, fails):
    save("a.zarr", CUBE)
    rename = os.rename

    def second_step(old, new):
        if fails and old.endswith("/next"):
            raise KeyboardInterrupt
        rename(old, new)

    monkeypatch.setattr(writing.staging, "_exchange", lambda *_: False)
    monkeypatch.setattr(os, "rename", second_step)
    with contextlib.suppress(KeyboardInterrupt):
        save("a.zarr", -CUBE)
    assert os.listdir() == ["a.zarr"] and (load("a.zarr") == (CUBE if fails else -CUBE)).all()


def test_replacing_a_linked_dataset_keeps_its_links():
    with h5py.File("a.h5", "w") as file:
        file["t"], file["x"] = np.zeros(3), np.zeros(3)
        file["t"].make_scale()
        file["x"].dims[0].attach_scale(file["t"])
        file["other name"] = file["x"]
    save("a.h5", {"t": np.ones(3), "x": -np.ones(3)})
    with h5py.File("a.h5") as file:
        assert (file["x"].dims[0][0][0], file["other name"][0]) == (1, -1)
    with pytest.raises(dsm.UsageError, match="other objects refer"):
        save("a.h5", np.ones(4), "t")


@pytest.mark.parametrize("path", ["a.zarr", "a.h5", "a.parquet/"])
def test_a_replacement_stays_private(path):
    key = None if path == "a.zarr" else "x"
    values = np.arange(2) if path == "a.zarr" else np.array([b"a", b"b\0c"])
    save(path, values, key)
    os.chmod(path, 0o700)
    save(path, load(path), key)
    assert os.stat(path).st_mode & 0o777 == 0o700 and (load(path) == values).all()


def test_an_interrupt_in_a_finalizer_ends_the_save(monkeypatch):
    class Finalized:
        def __del__(self):
            raise KeyboardInterrupt

    monkeypatch.setattr(writing, "_store", lambda *_: bool(Finalized()))
    with pytest.raises(KeyboardInterrupt):
        save("a.h5", CUBE, "a")
    assert not os.listdir()
