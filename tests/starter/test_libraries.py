"""Reading a library's object is no change, even if it fills a cache.  A real change is refused."""

import pytest

pytestmark = pytest.mark.slow

CHECK = """
for make, read in reads:
    data, expected = make(), repr(read(make()))
    for _ in range(2):
        assert node.parallel_for(2, lambda _: repr(read(data))) == [expected] * 2
for make, change in changes:
    data = make()
    with refused("'data'"):
        node.parallel_for(2, lambda _: node.rank and (change(data), 0)[1])
"""

SCRIPTS = {
    "pandas": """
import pandas as pd

def sales():
    frame = pd.DataFrame({"shop": list("abc") * 20, "price": np.arange(60.0),
        "day": pd.date_range("2020", periods=60)})
    frame["tax"], frame["kind"] = frame.price / 5, frame.shop.astype("category")
    frame.tag = "run"
    return frame

reads = [
    (sales, lambda it: it.groupby("shop").price.sum()), (sales, lambda it: (it.values[3], it.tag)),
    (lambda: sales().groupby("shop"),
        lambda it: (it.get_group("a"), it.tax.mean(), it.ngroups, len(list(it)))),
    (lambda: sales().groupby(["kind", "day"]).price, lambda it: it.sum()),
    (lambda: sales().set_index("shop"), lambda it: it.loc["a"]), (sales, lambda it: it.describe()),
    (lambda: sales().set_index("day"), lambda it: (it.loc["2020-01"], it.price.resample("W").sum())),
    (lambda: sales().set_index(["shop", "day"]), lambda it: it.loc["b"]), (sales, lambda it: it.day.dt.year),
    (sales, lambda it: it.apply(lambda row: row.price, axis=1)),
    (sales, lambda it: it.query("price > @LIMIT")),
    (lambda: sales().price.rolling(3), lambda it: it.mean()),
    (lambda: sales().shop, lambda it: it.str.upper()),
    (lambda: sales().set_index("day").price.resample("W"), lambda it: it.sum()),
]
LIMIT = 50
changes = [
    (sales, lambda it: it.insert(0, "new", 1)), (sales, lambda it: it.iloc.__setitem__((0, 1), 5)),
    (lambda: pd.Series([1]), lambda it: setattr(it, "name", "x")), (sales, lambda it: it.attrs.update(a=1)),
    (sales, lambda it: setattr(it.index, "name", "x")),
]
""",
    "scipy": """
from scipy import interpolate, sparse, spatial, stats

points, x = np.random.default_rng(0).random((30, 2)), np.arange(6.0)
unsorted = lambda: sparse.csr_array(([1.0, 2, 3], [2, 0, 0], [0, 3, 3]), (2, 3))
reads = [
    (unsorted, lambda it: (it.max(), (it @ it.T).sum(), it[0, 0], abs(it).sum())),
    (lambda: sparse.coo_matrix(([1, 2], ([0, 0], [1, 1]))), lambda it: (it.max(), it.todok()[0, 1])),
    (lambda: spatial.KDTree(points), lambda it: (it.query([0, 0]), it.tree.split)),
    (lambda: spatial.Delaunay(points), lambda it: (it.find_simplex([0.5, 0.5]), it.vertex_neighbor_vertices)),
    (lambda: interpolate.LinearNDInterpolator(points, points[:, 0]), lambda it: it(0.5, 0.5)),
    (lambda: interpolate.RegularGridInterpolator([x], x, "cubic"), lambda it: it([1.5])),
    (lambda: interpolate.CubicSpline(x, x), lambda it: it(1.5)),
    (lambda: interpolate.interp1d(x, x), lambda it: it(1)),
    (lambda: stats.gamma(2), lambda it: (it.pdf(1), it.ppf(0.3), it.rvs() > 0, it.entropy())),
    (lambda: stats.Normal(mu=1, sigma=2), lambda it: (it.cdf(1), it.moment(2))),
    (lambda: stats.gaussian_kde(x), lambda it: (it(1), it.inv_cov)),
    (lambda: stats.multivariate_normal([0, 0]), lambda it: it.pdf([0, 1])),
]
changes = [(unsorted, lambda it: it.data.fill(0)), (lambda: stats.qmc.Halton(1), lambda it: it.random())]
""",
    "sklearn": """
from sklearn import ensemble, linear_model, neighbors, pipeline, preprocessing, svm
from sklearn.feature_extraction import text

x = np.random.default_rng(0).random((40, 2))
y = (x[:, 0] > 0.5).astype(int)
models = [
    neighbors.KNeighborsClassifier, lambda: neighbors.KNeighborsClassifier(algorithm="ball_tree"),
    lambda: ensemble.RandomForestClassifier(3, random_state=0), ensemble.HistGradientBoostingClassifier,
    lambda: pipeline.make_pipeline(preprocessing.StandardScaler(), svm.SVC()),
]
reads = [(lambda make=make: make().fit(x, y), lambda it: it.predict(x)) for make in models]
texts, make = ["the cat", "a dog"], lambda: text.TfidfVectorizer(stop_words="english").fit(texts)
reads.append((make, lambda it: it.transform(texts).toarray()))
changes = [(linear_model.Ridge, lambda it: it.fit(x, y)),
    (lambda: models[0]().fit(x, y), lambda it: it.fit(x, 1 - y))]
""",
    "xarray": """
import pandas as pd, xarray as xr

def field():
    return xr.Dataset({"t": (("day", "x"), np.ones((40, 2)))},
        {"day": pd.date_range("2020", periods=40), "x": [5, 6]})

field().to_netcdf("field.nc", engine="scipy")
reads = [
    (field, lambda it: (it.sel(x=5).t.sum(), it.t.groupby("day.month").mean())),
    (field, lambda it: (it.attrs, it.indexes, it.t.attrs)),
    (lambda: field().t, lambda it: (it.sel(day="2020-01").mean(), it.day.dt.day, it.rolling(day=2).sum())),
    (lambda: xr.open_dataset("field.nc", engine="scipy"), lambda it: (it.t[3].values, it.t.values)),
]
changes = [
    (field, lambda it: it.t.values.fill(2)), (field, lambda it: it.attrs.update(a=1)),
    (lambda: xr.DataArray([1]), lambda it: setattr(it, "name", "x")),
]
""",
    "zarr": """
import zarr

zarr.create_array("a.zarr", data=np.arange(10), chunks=(5,))
reads = [(lambda: zarr.open("a.zarr"), lambda it: (it[3:7], it.nchunks, dict(it.attrs)))]
changes = [(lambda: zarr.zeros(4), lambda it: it.__setitem__(0, 1))]
""",
    "torch": """
import torch

def model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2)).eval()

reads = [(model, lambda it: it(torch.ones(3, 2)).tolist()), (lambda: torch.ones(9).bfloat16()[2:], torch.sum)]
changes = [(model, lambda it: it(torch.ones(3, 2)).sum().backward()), (model, lambda it: it.train())]
""",
}


@pytest.mark.parametrize("library", SCRIPTS)
def test_only_real_changes_are_refused(run, library):
    pytest.importorskip(library)
    run(SCRIPTS[library] + CHECK, "workers=2")


def test_a_library_from_pip_with_a_target_is_no_own_module(run, tmp_path):
    files = {
        "counting/calls.py": "count = 0\ndef double(x):\n    global count\n    count += 1\n    return 2 * x",
        "counting-1.0.dist-info/RECORD": "counting/calls.py,,\n",
        "physics.py": "GRAVITY = 9.8",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    run("""
        import counting.calls, physics
        physics.GRAVITY = 1.6
        assert node.parallel_for(3, lambda _: counting.calls.double(physics.GRAVITY)) == [3.2] * 3
    """)
