"""The objects and dtypes of other libraries: rank 0 shares them, and rank 1 writes on another node."""

import os
import sys
import textwrap

import numpy as np
import pytest

from dsm.testing import Cluster
from helpers.stores import check_store

START = """
import warnings
warnings.simplefilter("error", RuntimeWarning)
node = dsm.attach()

def share(name, obj, **options):
    return node.open(name, timeout=60) if node.rank else node.share(name, obj, **options)
"""


@pytest.fixture
def job(run):
    launcher = (sys.executable, "-m", "dsm", "run", "-n", "2", "--nodes", "2")
    return lambda needs, source: run(START + textwrap.dedent(source), needs, launcher)


def test_sparse_matrices_and_fitted_models(job):
    job("scipy sklearn", """
        from scipy import sparse
        from sklearn.linear_model import LogisticRegression
        from sklearn.tree import DecisionTreeRegressor

        formats = ["csr", "csc", "coo", "bsr", "dia"]
        matrices = share("sparse", [sparse.eye(900, format=name) for name in formats])
        matrices = [*matrices, share("array", sparse.csr_array(sparse.eye(900)))]
        x = np.random.default_rng(0).normal(size=(200, 5))
        fitted = LogisticRegression().fit(x, x[:, 0] > 0)
        model = share("model", fitted)
        if node.rank:
            for matrix in matrices:
                matrix.data *= 3
            model.coef_ *= -1
            model.intercept_ *= -1
        node.barrier()
        assert all((matrix @ np.ones(900) == 3).all() for matrix in matrices)
        assert (model.predict(x) != fitted.predict(x)).all()

        with warnings.catch_warnings(record=True, action="always") as caught:
            tree = share("tree", DecisionTreeRegressor().fit(x, x[:, 0]))
        assert node.rank or "are not shared" in str(caught[0].message)
        assert np.allclose(tree.predict(x), x[:, 0], atol=1e-3)
        node.barrier()
    """)  # fmt: skip


def test_pandas_and_xarray(job):
    job("xarray", """
        import pandas as pd
        import xarray as xr

        days = pd.date_range("2020-01-01", periods=5000)
        source = pd.DataFrame({
            "x": 0.0, "n": np.arange(5000), "day": days, "utc": days.tz_localize("UTC"),
            "kind": pd.Categorical(["a", "b"] * 2500), "maybe": pd.array([1] * 5000, "Int64"), "text": "old",
        }, index=days)
        source["lazy copy"] = source["x"]
        frame, series = share("pandas", (source, source["x"]))
        guarded = share("guarded", source, writer=0)
        assert guarded.equals(source) and guarded.groupby("kind")["n"].sum().sum() == source["n"].sum()
        data = share("xarray", xr.Dataset({"t": (("day", "y"), np.zeros((5000, 2)))}, {"day": days}))
        row = {"x": 1.5, "n": -1, "day": days[9], "utc": source["utc"].iloc[9], "kind": "b", "maybe": pd.NA}
        if node.rank:
            for column, value in row.items():
                frame.loc[days[0], column] = value
            series.iloc[1] = 2
            data["t"].loc[days[3]] = 4
            data["t"] += 1
        node.barrier()
        for column, value in row.items():
            source.loc[days[0], column] = value
        pd.testing.assert_frame_equal(frame, source)
        assert series.sum() == 2 and data["t"].sum() == 10_008
        node.barrier()

        view = frame["x"]  # the manual's example of copy-on-write
        frame.loc[days[5], "x"] = 9
        try:
            node._unshared.check()
        except dsm.UsageError:
            frame = node.open("pandas")[0]
        if node.rank:
            frame.loc[days[6], "x"] = 8
        node.barrier()
        fresh = node.open("pandas")[0]
        assert fresh["x"].iloc[5:7].tolist() == [0, 8] and fresh["n"].iloc[5] == 5
        node.barrier()
    """)  # fmt: skip


def test_tensors_and_modules(job):
    job("torch", """
        import torch

        base = torch.zeros(3, 2000)
        others = [torch.zeros(5, dtype=it) for it in (torch.bfloat16, torch.uint16, torch.bool)]
        whole, column, empty, *others = share("tensors", [base, base[:, 1], torch.zeros(0), *others])
        layer = share("layer", torch.nn.Linear(4, 2))
        assert share("guarded", torch.ones(9), writer=0).sum() == 9
        before = layer.weight.detach().clone()
        node.barrier()
        if node.rank:
            for tensor in (column, *others):
                tensor.fill_(1)
            layer(torch.ones(4)).sum().backward()
            torch.optim.SGD(layer.parameters(), lr=1).step()
        node.barrier()
        assert whole.sum() == 3 and base.sum() == 0 and empty.shape == (0,)
        assert all(tensor.tolist() == [1] * 5 for tensor in others)
        assert torch.equal(layer.weight, before - 1)
        node.barrier()
    """)  # fmt: skip


def test_changes_to_a_modules_attributes_raise(job):
    job("torch", """
        import torch
        from torch import nn
        from torch.nn.utils import prune

        def is_change(statement):
            model = nn.Sequential(nn.utils.spectral_norm(nn.Linear(2, 2)), nn.Dropout(), nn.Linear(2, 2))
            prune.identity(model[2], "weight")
            model.register_buffer("seen", torch.zeros(1), persistent=False)
            model.steps, model.total, model.latest = 0, torch.zeros(1), None
            exec(statement, globals(), {"it": share(statement, model)})
            try:
                node._unshared.check()
            except dsm.UsageError:
                return True
            return False

        for statement in ["it.steps += 1", "it.total = it.total + 1", "it.seen = it.seen + 1",
                          "it[1].p = 0.1", "it[1] = nn.ReLU()", "it.double()"]:
            assert is_change(statement), statement
        for statement in ["it.latest = it(torch.ones(2))", "it.eval()", "it.seen += 1", "it.total += 1",
                          "it.own = 1", "it.requires_grad_(False)"]:
            assert not is_change(statement), statement
        node.barrier()
    """)  # fmt: skip


def layers():
    import torch

    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2000, 3), torch.nn.Linear(2000, 3))


def weights(module):
    return [each.tolist() for each in module.parameters()]


def masses():
    from astropy import units

    return np.ones(20_000) * units.kg


def kilograms(masses):
    return masses.value.tolist()


@pytest.mark.skipif(not os.environ.get("DSM_TEST_LIBRARIES"), reason="run `make libraries`")
@pytest.mark.parametrize(
    "package, make, contents, statement",
    [
        ("torch", layers, weights, "it[0].weight.detach()[1].fill_(1)"),
        (
            "torch",
            layers,
            weights,
            "import torch; it[0](torch.ones(2000)).sum().backward(); torch.optim.SGD(it.parameters()).step()",
        ),
        ("astropy", masses, kilograms, "it[9000] = 2 * it.unit"),
    ],
)
def test_a_store_writes_only_what_it_names(package, make, contents, statement):
    pytest.importorskip(package)
    with Cluster(nodes=2, workers=1) as cluster:
        check_store(cluster, make, contents, statement)


def test_quantities(job):
    job("astropy", """
        from astropy import units

        mass = share("mass", np.zeros(2) * units.kg)
        mass[node.rank] = 500 * units.g
        node.barrier()
        assert mass.sum() == 1 * units.kg
        node.barrier()
    """)  # fmt: skip


def test_extension_dtypes(job):
    job("ml_dtypes", """
        if node.rank == 0:
            import ml_dtypes
            node.array("first", 3, ml_dtypes.bfloat16, fill=1.5)
        assert node.open("first", timeout=60).tolist() == [1.5] * 3  # rank 1 has not imported the module
        from ml_dtypes import bfloat16, float8_e5m2, int4

        for dtype in map(np.dtype, (bfloat16, float8_e5m2, int4, [("#", bfloat16, 2), ("n", "u1")])):
            ones, path = np.ones((2, 5000), dtype), f"{node.rank}.npy"
            a = node.array(str(dtype), ones.shape, dtype)
            a[node.rank] = ones[0]
            node.barrier()
            node.save(path, a)
            others = [node.heap("heap").array(a.shape, dtype), node.lease("64K", 60).array(a.shape, dtype)]
            for other in others:
                other[...] = a
            packed = node.pack_object({"a": a})
            others += [a[[1, 0]], dsm.ref(a).array(), node.load(path), packed["a"]]
            others.append(np.load(path).view(dtype) if dtype.names else np.load(path))
            assert all(it.dtype == dtype and it.tobytes() == ones.tobytes() for it in others), dtype
            assert node.arrays()[str(dtype)].dtype == dtype

        for message, name, dtype, fill in [
            ("dtype bfloat16, not |V2", "first", "V2", 0),
            ("cannot cast", None, int4, 100),
            ("cannot be sent", None, np.dtype(bfloat16).newbyteorder(), 0),
        ]:
            try:
                node.array(name, 3, dtype, fill=fill)
            except dsm.UsageError as error:
                assert message in str(error), error
            else:
                raise AssertionError(message)
        node.barrier()
    """)  # fmt: skip
