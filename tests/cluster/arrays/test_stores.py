"""The stores that docs/sharing.md recommends write only what they name.  PyTorch is in tests/libraries."""

import importlib.util

import numpy as np
import pytest

import dsm
from helpers.stores import check_store

ROWS = 20_000


def needs(package):
    return pytest.mark.skipif(not importlib.util.find_spec(package), reason=f"{package} is not installed")


# -- numpy, SciPy, xarray and scikit-learn -----------------------------------------------------------------


def arrays():
    records = np.ones(ROWS, "i4,f8").view(np.recarray)
    return {"a": np.ones(ROWS), "masked": np.ma.ones(ROWS), "records": records}


def lists(arrays):
    return [array.tolist() for array in arrays.values()]


@pytest.mark.parametrize(
    "statement",
    [
        'it["a"][:] = 2',
        'it["a"][9000] = 2',
        'it["masked"][9000] = np.ma.masked',
        'it["records"].f1[9000] = 2',
    ],
)
def test_numpy(two, statement):
    check_store(two, arrays, lists, statement)


def matrices():
    from scipy import sparse

    return [sparse.eye(ROWS, format=name) for name in ("csr", "csc", "coo", "bsr", "dia")]


def diagonals(matrices):
    return [matrix.diagonal().tolist() for matrix in matrices]


@needs("scipy")
@pytest.mark.parametrize("statement", ["m.data *= 2", "m.data[..., -1:] = 2"])
def test_scipy(two, statement):
    check_store(two, matrices, diagonals, f"for m in it: {statement}")


def dataset():
    import xarray as xr

    variables = {name: (("day", "y"), np.ones((ROWS, 2))) for name in "tu"}
    return xr.Dataset(variables, {"day": np.arange(ROWS)})


def as_dict(dataset):
    return dataset.to_dict()


@needs("xarray")
@pytest.mark.parametrize(
    "statement",
    ['it["t"] += 1', 'it["t"].loc[9000] = 2', 'it["t"][9000, 1] = 2', 'it.loc[{"day": 9000}] = 2'],
)
def test_xarray(two, statement):
    check_store(two, dataset, as_dict, statement)


def model():
    from sklearn.linear_model import Ridge

    return Ridge().fit(np.random.default_rng(0).normal(size=(3, 5000)), np.eye(3))


def parameters(model):
    return model.coef_.tolist(), model.intercept_.tolist()


@needs("sklearn")
@pytest.mark.parametrize("statement", ["it.coef_ *= 2", "it.coef_[1, 2500] = 2"])
def test_scikit_learn(two, statement):
    check_store(two, model, parameters, statement)


# -- pandas ------------------------------------------------------------------------------------------------


def mixed_frame():
    import pandas as pd

    days = pd.date_range("2020-01-01", periods=ROWS)
    columns = {
        "x": 1.0, "n": np.arange(ROWS), "flag": np.arange(ROWS) > 0, "day": days, "span": days - days[0],
        "utc": days.tz_localize("UTC"), "period": days.to_period("D"),
        "maybe": pd.array([5] + [None] * (ROWS - 1), "Int64"),
        "kind": pd.Categorical(["a"] + ["b"] * (ROWS - 1)), "bin": pd.interval_range(0, ROWS),
    }  # fmt: skip
    return pd.DataFrame(columns | {f"{name} 2": values for name, values in columns.items()})


def float_frame():
    import pandas as pd

    return pd.DataFrame({"input": np.ones(ROWS), "x": np.ones(ROWS)})


def frame_of_rows():
    import pandas as pd

    return pd.DataFrame(np.ones((ROWS, 2)), columns=["input", "x"], copy=False)


def series():
    return mixed_frame()["x"]


def row_hashes(frame):
    import pandas as pd

    shared = frame.drop(columns="private", errors="ignore") if frame.ndim == 2 else frame
    return pd.util.hash_pandas_object(shared).tolist()


@needs("pandas")
@pytest.mark.parametrize("make", [mixed_frame, float_frame, frame_of_rows])
@pytest.mark.parametrize(
    "statement",
    [
        'it.loc[9000, "x"] = 2',
        'it.loc[9000, "x"] += 1',
        'it.at[9000, "x"] = 2',
        "it.iloc[9000, 0] = 2",
        "it.iat[9000, 0] = 2",
        'it.loc[9000:9009, "x"] = np.arange(10.0)',
        'it.loc[[9000, 15000], ["x"]] = [2, 3]',
        'it.loc[it.index == 9000, "x"] = 2',
        "it.iloc[9000:9002, :2] = [[2, 3], [4, 5]]",
        'it["private"] = "text"; it.loc[9000, "x"] = 2',
    ],
)
def test_frames(two, make, statement):
    check_store(two, make, row_hashes, statement)


@needs("pandas")
@pytest.mark.parametrize("indexer", ["loc", "at"])
def test_columns_of_every_dtype(two, indexer):
    statement = f"for c in it.columns.drop(['x', 'x 2']): it.{indexer}[9000, c] = it.at[0, c]"
    check_store(two, mixed_frame, row_hashes, statement)


@needs("pandas")
def test_series(two):
    check_store(two, series, row_hashes, "it.loc[9000] = 2")


@needs("pandas")
def test_a_view_of_one_column_does_not_affect_the_others(two):
    check_store(two, mixed_frame, row_hashes, 'view = it["x 2"]; it.loc[9000, "x"] = 2')


def ranks_store_into_their_own_rows(node):
    frame = node.share("rows", mixed_frame())
    for row in range(node.rank, ROWS, 100):
        frame.loc[row, "x"] = 0
    node.barrier()
    assert frame["x"].sum() == ROWS - node.size * ROWS // 100


def a_frame_of_one_dtype_is_still_one_array(node):
    frame = node.share("one array", float_frame())
    values = frame.to_numpy()
    frame.loc[node.rank, "x"] = 5
    node.barrier()
    assert values[:3, 1].tolist() == [5, 5, 1]


def a_frame_around_a_shared_array_writes_only_its_row(node):
    import pandas as pd

    array = node.array(None, (ROWS, 2))
    frame = pd.DataFrame(array, copy=False)
    frame["private"] = "text"
    frame.loc[9000, 1] = 2
    assert np.count_nonzero(node.page_table(array, nodes="here")["faults_write"]) <= 1
    assert array[9000, 1] == 2


def frames_keep_their_labels_and_attributes(node):
    import pandas as pd

    source = mixed_frame()[:9].assign(text="a", other=None).set_index(["n", "day"])
    source.attrs["unit"], source.flags.allows_duplicate_labels = "m", False
    frames = [source, source.iloc[:0], source[[]], float_frame()[["x", "x"]], source[["day 2", "span"]]]
    frames += [source[["day 2"]].assign(same=source["day 2"]), source[["other"]].assign(same=None)]
    originals = [*frames, *(column for _, column in source.items())]
    again, *shared = node.share("labels", [source, *originals])
    assert again is shared[0]
    for found, expected in zip(shared, originals, strict=True):
        (pd.testing.assert_frame_equal if found.ndim == 2 else pd.testing.assert_series_equal)(
            found, expected
        )
        assert found.attrs == expected.attrs


@needs("pandas")
@pytest.mark.parametrize(
    "claim",
    [
        ranks_store_into_their_own_rows,
        a_frame_of_one_dtype_is_still_one_array,
        a_frame_around_a_shared_array_writes_only_its_row,
        frames_keep_their_labels_and_attributes,
    ],
)
def test_on_two_nodes(two, claim):
    two.all(claim)


def error_after(node, statement):
    mixed = mixed_frame()[:9].assign(text="a", other=None)
    parts = {"df": mixed, "floats": float_frame(), "s": series(), "t": mixed["text"]}
    names = node.share("changed", parts)
    try:
        exec(statement, variables := names | {"node": node})
        variables.clear()
        node._unshared.check()
    except dsm.UsageError as error:
        return str(error)
    finally:
        node.destroy("changed")
    return None


@needs("pandas")
@pytest.mark.parametrize(
    "statement",
    [
        'view = df["x"]; df.loc[0, "x"] = 2',
        'view = df[:5]; df.at[0, "maybe"] = 2',
        'view = df["maybe"]; df.loc[0, "maybe"] = 2',
        'view = df["kind"]; df.loc[0, "kind"] = "b"',
        'view = df["period"]; df.at[0, "period"] = None',
        'view = df["day"]; df.at[0, "day"] = None',
        'view = df["utc"]; df.at[0, "utc"] = None',
        'df["x"] += 1',
        'df.loc[0, "text"] = "b"',
        'df.loc[0, "other"] = 1',
        'df.sort_values("n", ascending=False, inplace=True); df.loc[0, "x"] = 2',
        'df.dropna(subset="maybe", inplace=True); df.loc[0, "x"] = 2',
        "df.loc[99] = df.loc[0]",
        'df.rename(columns={"x": "y"}, inplace=True)',
        'view = floats["input"]; floats.loc[0, "x"] = 2',
        "view = s[:5]; s.iloc[0] = 2",
        't.iloc[0] = "b"',
    ],
)
def test_a_store_to_a_private_copy_is_refused(two, statement):
    assert "a part of the shared dict 'changed'" in two.workers[0].call(error_after, statement)


@needs("pandas")
@pytest.mark.parametrize(
    "statement",
    [
        'view = df["x"]; fresh = node.open("changed")["df"]; fresh.loc[3, "x"] = 7; assert view[3] == 7',
        'df["x"].sum(); df.loc[0, "x"] = 2; df.loc[:, "n"] = 1; df.loc[:, "maybe"] = 1',
        'df["new"] = 1; df.loc[0, ["x", "n"]] = 2; df.loc[0, ["x", "new"]] = 2',
        "floats[floats > 9] = 0; s[s > 9] = 0",
        'df.groupby("kind")["x"].mean(); df.describe(); df.to_numpy(); repr(df); df.T; df.merge(df, on="n")',
        'df.loc[3]; df.index.is_unique; df["text"].str.upper(); df.sort_values("n"); floats.values @ [1, 2]',
        'copy = df.copy(); copy.loc[0, "text"] = "b"',
    ],
)
def test_other_uses_are_allowed(two, statement):
    assert two.workers[0].call(error_after, statement) is None
