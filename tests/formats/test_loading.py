"""`node.load` gives the values of each format's usual reader, or names the file and the cause."""

import os
import pickle
import sys
import textwrap
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm.worker.files import reading
from dsm.worker.files.formats import source
from formats.samples import CUBE, assert_same, climate, h5py, load, pa, pq, write_all, xarray, zarr

pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata", "ignore:numpy.ndarray size changed")


def test_each_format_gives_its_values():
    for arguments, expected in write_all().items():
        assert_same(load(*arguments), expected)


@pytest.mark.parametrize("seed", range(30))
def test_tiles_cover_their_rows_once_and_divide_no_chunk(seed):
    random = np.random.default_rng(seed)
    shape, chunks = random.integers([[0], [1]], [[14], [9]], (2, random.integers(1, 4))).tolist()
    start, stop = sorted(random.integers(shape[0] + 1, size=2).tolist())
    counts = np.zeros(shape)
    for tile in source.Source(tuple(shape), counts.dtype, None, chunks).tiles(slice(start, stop)):
        counts[tile] += 1
        assert counts[tile].nbytes <= max(500, 8 * np.prod(chunks))
        assert tile[0].start == start or not tile[0].start % chunks[0]
        assert not any(it.start % step for it, step in zip(tile[1:], chunks[1:], strict=True))
    assert (counts[start:stop] == 1).all() and counts.sum() == counts[start:stop].size


@pytest.mark.parametrize("how", ["NETCDF4", "NETCDF3_CLASSIC", 2, 3])
def test_packing_missing_values_and_times_are_decoded(how):
    path = "c.zarr" if how in (2, 3) else "c.nc"
    dataset = climate()
    dataset.to_zarr(path, zarr_format=how) if how in (2, 3) else dataset.to_netcdf(path, format=how)
    np.testing.assert_allclose(load(path), dataset.tas.values)
    assert_same(load(path, "time"), dataset.time.values)


def test_a_netcdf_key_can_name_a_group():
    climate().to_netcdf("c.nc", group="model/run")
    assert_same(load("c.nc", "model/run/tas"), load("c.nc"))


def test_a_zarr_store_can_be_one_array_with_unwritten_chunks():
    zarr.create_array("plain", shape=9, chunks=2, dtype=">f4", fill_value=np.nan, zarr_format=2)[:2] = 1
    assert_same(load("plain"), np.float32([1, 1, *[np.nan] * 7]))


@pytest.mark.parametrize(
    "values",
    [
        np.float64(3),
        np.zeros((0, 4)),
        np.zeros((4, 0)),
        np.array([b"ab", b"c"]),
        np.ones(3, "i2,f8"),
        CUBE > 280,
    ],
)
def test_hdf5_keeps_odd_shapes_and_dtypes(values):
    with h5py.File("a.hdf5", "w") as file:
        file["a"] = values
    assert_same(load("a.hdf5"), np.asarray(values))


@pytest.mark.parametrize("statistics", [True, False])
def test_parquet_nulls_become_nan_and_text_gets_a_width(statistics):
    columns = {
        "hits": [1, 2, 3, None], "count": [1, 2, 3, 4], "flag": [True, None, False, True],
        "band": pa.array(["u", "g", "größer", ""]).dictionary_encode(),
        "time": pa.array([0, None, 2, 3], pa.timestamp("us")),
    }  # fmt: skip
    pq.write_table(pa.table(columns), "t.parquet", row_group_size=3, write_statistics=statistics)
    assert_same(load("t.parquet", "hits"), np.array([1, 2, 3, np.nan]))
    assert_same(load("t.parquet", "count"), np.array([1, 2, 3, 4]))
    assert_same(load("t.parquet", "flag"), np.array([1, np.nan, 0, 1]))
    assert_same(load("t.parquet", "band"), np.array(["u", "g", "größer", ""]))
    assert_same(load("t.parquet", "time"), np.array([0, "NaT", 2, 3], "M8[us]"))


def test_a_folder_of_parquet_parts_is_in_the_order_of_their_numbers():
    for year in 9, 10, 2:
        os.makedirs(f"events/year={year}")
        values = pa.array([year] * (year % 9), pa.int64() if year == 10 else pa.int8())
        pq.write_table(pa.table({"x": values}), f"events/year={year}/part.parquet")
    assert_same(load("events", "x"), np.array([2, 2, 10]))
    assert load("events", "year").tolist() == [2, 2, 10]


@pytest.mark.parametrize(
    ("values", "reason"),
    [([2**53 + 1, None], "9007199254740993"), (["a", None], "has nulls"), ([[1], [2]], "Python objects")],
)
def test_what_numpy_cannot_represent_is_refused(values, reason):
    pq.write_table(pa.table({"x": values}), "t.parquet")
    with pytest.raises(dsm.UsageError, match=rf"t\.parquet.*{reason}"):
        load("t.parquet")


def test_a_wrong_key_lists_the_keys():
    write_all()
    for path, keys in {"a b.zarr": "'é/t'", "SCAN.H5": "'entry/counts'", "été.nc": "'tas', 'time'"}.items():
        with pytest.raises(dsm.UsageError, match=f"{path}.*no array 'nope'.*: {keys}$"):
            load(path, "nope")
    with pytest.raises(dsm.UsageError, match=r"has 2 arrays.*'x', 'y'"):
        load("t.parquet")


@pytest.mark.parametrize(
    "damaged", ["a b.zarr/é/t/c/1/1/1", "SCAN.H5", "été.nc", "t.parquet", "scan [1]/slice_7.npy"]
)
def test_a_truncated_file_is_named(damaged):
    (arguments,) = [it for it in write_all() if it[0][:4] == damaged[:4]]
    os.truncate(damaged, os.path.getsize(damaged) - 9)
    with pytest.raises(dsm.UsageError) as caught:
        load(*arguments)
    assert damaged.partition("/é")[0] in str(caught.value)


def test_a_truncated_classic_netcdf_file_is_refused():
    climate().to_netcdf("c.nc", format="NETCDF3_CLASSIC")
    os.truncate("c.nc", os.path.getsize("c.nc") - 500)
    with pytest.raises(dsm.UsageError, match=r"c\.nc"):
        load("c.nc")


def test_slices_must_match():
    with pytest.raises(FileNotFoundError, match=r"s_\*\.npy.*no file matches"):
        load("s_*.npy")
    np.save("s_1.npy", np.zeros(3))
    np.save("s_2.npy", np.zeros(1))
    with pytest.raises(dsm.UsageError, match=r"s_2\.npy' has float64 of shape \(1,\)"):
        load("s_*.npy")


def test_a_missing_library_names_its_extra(monkeypatch):
    write_all()
    monkeypatch.setitem(sys.modules, "h5py", None)
    with pytest.raises(dsm.UsageError, match=r"pip install 'dsm\[hdf5\]'"):
        load("SCAN.H5")


def test_a_npy_file_with_another_suffix_stays_one():
    with open("a.h5", "wb") as file:
        np.save(file, CUBE)
    assert reading.request_for("a.h5", None) is None


CHECK = """
import pickle, numpy
for (path, key), expected in pickle.load(open("expected", "rb")).items():
    numpy.testing.assert_array_equal(node.load(path, path, key=key), expected, strict=True)
"""


@pytest.fixture
def files():
    Path("expected").write_bytes(pickle.dumps(write_all()))


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_serial_script_loads_each_format(run, files, nodes):
    run(CHECK, f"workers=3, nodes={nodes}")


def test_a_program_with_ranks_loads_each_format(python, files):
    Path("ranks.py").write_text("import dsm; node = dsm.attach()" + CHECK)
    python("-m", "dsm", "run", "-n", 3, "--nodes", 3, "ranks.py")


@pytest.mark.parametrize("has_library", [True, False])
def test_each_node_gets_only_its_rows(run, has_library):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("a", data=np.arange(6e6).reshape(-1, 1000), chunks=(70, 300))
    source = f"""
        node.parallel(lambda: node.rank and not {has_library} and sys.modules.update(h5py=None))
        a = node.load("a.h5")
        assert node.parallel(lambda: bool(sys.modules.get("h5py"))) == [True, {has_library}, {has_library}]
        assert max(node.parallel(lambda: node.statistics().memory_used)) < a.nbytes / 2
        assert (a.ravel() == numpy.arange(6e6)).all()
    """
    run(source, "workers=3, nodes=3")


def test_a_failed_load_leaves_no_array_and_a_name_keeps_its_key(run, files):
    os.truncate("a b.zarr/é/t/c/4/1/1", 5)
    run("""
        with pytest.raises(dsm.UsageError, match="a b.zarr"):
            node.load("a b.zarr", "cube")
        assert node.load("t.parquet", "cube", key="x", writer=1).all()
        with pytest.raises(dsm.UsageError, match="exists"):
            node.load("t.parquet", "cube", key="y")
    """)


def test_dsm_numpy_loads_small_arrays_without_a_job(run, files):
    zarr.create_array("large.zarr", data=np.ones((1024, 512)))
    source = """
        assert type(np.load("t.parquet", key="x")) is numpy.ndarray and not job.has_started()
        assert type(a := np.load("large.zarr")) is Divided and a.sum() == N
    """
    run(source, None)


def test_objects_are_read_in_slices(run, files):
    run("""
        import h5py, netCDF4, xarray, zarr
        for source, (path, key) in [
            (zarr.open("a b.zarr")["é/t"], ("a b.zarr", None)),
            (h5py.File("SCAN.H5")["entry/counts"], ("SCAN.H5", None)),
            (netCDF4.Dataset("été.nc")["tas"], ("été.nc", None)),
        ]:
            numpy.testing.assert_array_equal(node.from_array(None, source), node.load(path, key=key))

        class Ramp:
            shape, dtype = (6_000_000,), numpy.dtype(int)
            def __getitem__(self, tile):
                assert tile[0].stop - tile[0].start < 3_000_000
                return numpy.arange(tile[0].start, tile[0].stop)
        assert type(a := np.asarray(Ramp())) is Divided and (a == np.arange(6_000_000)).all()
        assert list(node.load("t.parquet", key=["y", "x"])) == ["y", "x"]
    """)


def test_from_xarray_divides_variables_and_keeps_coordinates(run):
    values = np.arange(2.0**20).reshape(1024, -1)
    xarray.Dataset({"a": (("t", "x"), values), "b": ("t", values[0])}, {"t": values[1]}).to_netcdf("d.nc")
    run("""
        import xarray
        found = np.from_xarray(xarray.open_dataset("d.nc"))
        assert type(found.a.data) is Divided and found.identical(xarray.load_dataset("d.nc"))
    """)


@pytest.mark.parametrize(
    "numbers", [["-2", "-1", "0", "1"], ["0.125", "0.25", "0.5"], ["1_9", "1_10", "2_0"]]
)
def test_slices_are_in_the_order_of_their_values(numbers):
    for at, number in enumerate(numbers):
        np.save(f"t_{number}.npy", at)
    assert load("t_*.npy").tolist() == list(range(len(numbers)))


@pytest.mark.parametrize("path", ["c.nc", "c.zarr"])
def test_bounds_are_decoded_like_their_coordinate(path):
    dataset = climate()
    dataset["edges"] = ("time", "side"), np.stack([dataset.time.values] * 2, 1)
    dataset.time.attrs["bounds"], dataset.time.encoding["units"] = "edges", "days since 1990-01-01"
    dataset.to_netcdf(path) if path == "c.nc" else dataset.to_zarr(path)
    assert_same(load(path, "edges"), dataset.edges.values)
    assert load(path).shape == CUBE.shape


def test_an_open_object_gives_one_version_also_in_a_thread(run):
    run("""
        import xarray
        from concurrent.futures import ThreadPoolExecutor
        node.save("s.nc", numpy.zeros(9), key="v")
        opened = xarray.open_dataset("s.nc", cache=False).v
        node.save("s.nc", numpy.ones(9), key="v")
        assert not node.from_array(None, opened).any()
        assert not ThreadPoolExecutor().submit(node.from_array, None, opened).result().any()
    """)


RANKS = """
import os, sys, time, numpy, dsm
from dsm.worker.files import reading
node, read = dsm.attach(), reading._read_rows
arrived, rows = node.atomic("arrived"), []

def read_together(request, source, array, part=None):
    rows.append(part and part.start)
    if len(rows) == 1:
        arrived.fetch_add(1)
        deadline = time.monotonic() + 60
        while arrived.load() < CALLERS and time.monotonic() < deadline:
            time.sleep(0.01)
    read(request, source, array, part)
reading._read_rows = read_together
"""


def launch(python, callers, source, *options, status=0):
    zarr.create_array("a.zarr", data=np.arange(601 * 999.0).reshape(601, -1), chunks=(70, 300))
    Path("ranks.py").write_text(RANKS.replace("CALLERS", str(callers)) + textwrap.dedent(source))
    return python("-m", "dsm", "run", "-n", 3, "--nodes", 3, *options, "ranks.py", status=status)


@pytest.mark.parametrize(
    "options", [[], ["--consistency", "release"], ["--consistency", "release", "--check-races"]], ids=" ".join
)
def test_ranks_read_their_own_rows_once(python, options):
    source = """
        a = node.load("a.zarr", "a")
        assert (a.ravel() == numpy.arange(a.size)).all() and rows == [node.part(a).start]
        node.barrier()
        a[node.part(a)] = -1
        node.barrier()
        assert (node.load("a.zarr", "a") == -1).all() and len(rows) == 1
        node.barrier()
        assert [it.options.name for it in node._regions.listed()] == ["a"]
    """
    launch(python, 3, source, *options)


def test_the_first_caller_reads_for_ranks_that_do_not_call(python):
    source = """
        a = node.open("a", timeout=60) if node.rank == 1 else node.load("a.zarr", "a")
        assert (a.ravel() == numpy.arange(a.size)).all() and node.allreduce(len(rows)) == 3
    """
    launch(python, 2, source)


def test_a_damaged_chunk_fails_for_every_caller(python):
    source = """
        if node.rank == 0:
            os.truncate("a.zarr/c/8/1", 5)
        node.barrier()
        try:
            node.load("a.zarr", "a")
        except (dsm.UsageError, dsm.ClosedError):
            node.barrier()
            assert not node._regions.listed()
        else:
            sys.exit("loaded")
    """
    launch(python, 3, source)


def test_the_creator_replaces_a_helper_that_is_killed(python):
    source = """
        if node.rank == 2:
            read = lambda *_: os.kill(os.getpid(), 9)
            node.event("created").wait(60)
        else:
            mark_ready = node._regions.mark_ready
            node._regions.mark_ready = lambda it: (mark_ready(it), node.event("created").set())
        a = node.load("a.zarr", "a")
        print((a.ravel() == numpy.arange(a.size)).all())
    """
    assert launch(python, 3, source, "--on-failure", "continue", status=137).stdout == "True\n" * 2


def test_a_rank_that_only_opens_sees_no_stale_page_of_a_helper(python):
    source = """
        a = node.open("a", timeout=60) if node.rank % 2 else node.load("a.zarr", "a")
        assert (a.ravel() == numpy.arange(a.size)).all()
    """
    launch(python, 2, source, "-n", 4, "--nodes", 2, "--consistency", "release")
