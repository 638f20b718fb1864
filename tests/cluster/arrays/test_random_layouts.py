"""Shared objects and aligned rows agree with numpy, for random shapes, dtypes, views and options."""

import importlib.util

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

import dsm
from dsm.testing import Cluster
from helpers import layout_programs

DTYPES = hnp.scalar_dtypes() | hnp.byte_string_dtypes() | hnp.array_dtypes(allow_subarrays=True)
HAS_EXTENSIONS = bool(importlib.util.find_spec("ml_dtypes"))
if HAS_EXTENSIONS:
    from ml_dtypes import bfloat16, float8_e5m2

    DTYPES |= st.sampled_from([bfloat16, float8_e5m2, [("w", bfloat16, 3)]]).map(np.dtype)
SHAPES = hnp.array_shapes(min_side=0, max_side=9, max_dims=4) | st.tuples(
    st.integers(1, 9), st.integers(1, 3000)
)
OPTIONS = st.fixed_dictionaries(
    {
        "consistency": st.sampled_from(["sequential", "release"]),
        "home": st.sampled_from(["first-touch", "cyclic"]),
        "page_size": st.sampled_from([4096, 16384]),
    }
)
#: Which of the eight workers on four nodes take part.
TEAMS = st.builds(lambda ranks, size: ranks[:size], st.permutations(range(8)), st.integers(1, 7))


@pytest.fixture(scope="module")
def run():
    with Cluster(nodes=4, workers=2) as cluster:
        if HAS_EXTENSIONS:  # the import takes seconds, so no worker may wait for it at a barrier
            for worker in cluster.workers:
                worker.call(layout_programs.import_extensions)

        def run(team, function, *arguments):
            workers = [cluster.workers[rank] for rank in team]
            futures = [it.start(function, index, len(team), *arguments) for index, it in enumerate(workers)]
            try:
                for future in futures:
                    future.result()
            finally:
                workers[0].call(dsm.Node.destroy, "x")

        yield run


@given(TEAMS, SHAPES, DTYPES, OPTIONS, st.booleans())
def test_aligned_rows(run, team, shape, dtype, options, is_copy):
    run(team, layout_programs.deal_rows, shape, dtype, options, is_copy)


@given(TEAMS, SHAPES | st.just(()), DTYPES, OPTIONS, st.data())
def test_objects_with_views_of_one_array(run, team, shape, dtype, options, data):
    index = hnp.basic_indices(shape, allow_newaxis=True, allow_ellipsis=False)
    views = data.draw(st.lists(st.tuples(index, st.booleans()), min_size=1, max_size=4))
    run(team, layout_programs.write_views, shape, dtype, options, views)
