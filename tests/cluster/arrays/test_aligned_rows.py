"""Arrays whose rows start on pages of their own."""

import numpy as np
import pytest

import dsm
from dsm.base.limits import OS_PAGE_BYTES

MODELS = {"sequential": None, "release": None, "bounded": 3600}


def write_in_turn(node):
    a = node.array("dealt", (16, 100), align="rows", consistency="sequential")
    for step in range(20):
        a[node.rank :: node.size] += 1
        node.barrier()
        if step == 14:  # at first, read-ahead takes the pages of other rows
            before = node.page_table(a, "here")["faults_write"].sum()
    faults = node.page_table(a, "here")["faults_write"].sum() - before
    node.barrier()
    assert (a == 20).all()
    return faults


def test_rows_that_are_dealt_out_in_turn_stop_faulting(two):
    assert two.all(write_in_turn) == [0, 0]


def check_fill(node, dtype, fill, options):
    a = node.array("filled", (5, 7), dtype, fill=fill, align="rows", **options)
    expected = np.zeros((5, 7), dtype)
    expected[...] = fill
    assert np.array_equal(a, expected) and a.strides[0] == OS_PAGE_BYTES
    assert a.flags.writeable == (options.get("writer", node.rank) == node.rank)
    with pytest.raises(dsm.UsageError, match="fill"):
        node.array("filled", (5, 7), dtype, align="rows", **options)
    node.barrier()
    if node.rank == 1:
        node.destroy(a)


@pytest.mark.parametrize("options", [{"writer": 1}, {"consistency": "release", "home": "cyclic"}], ids=str)
@pytest.mark.parametrize(("dtype", "fill"), [("f8", 1.5), ("S3", b"abc"), ("3i2", [1, 2, 3])])
def test_every_row_is_filled_even_if_items_do_not_divide_a_page(two, dtype, fill, options):
    two.all(check_fill, dtype, fill, options)


def save_rows(node, model, path):
    values = np.asfortranarray(np.arange(60.0).reshape(4, 5, 3))
    a = node.from_array(model, values, align="rows", consistency=model, max_staleness=MODELS[model])
    assert np.array_equal(a, values)
    node.barrier()
    dsm.ref(a[node.rank :: 2]).array()[:] *= 2
    node.barrier()
    if node.rank == 0:
        node.save(path, a)
        assert np.array_equal(np.load(path), 2 * values)
        info = node.arrays()[model]
        assert (info.shape, info.align, info.nbytes) == (values.shape, "rows", 4 * OS_PAGE_BYTES)


@pytest.mark.parametrize("model", MODELS)
def test_a_saved_file_has_the_latest_values_and_no_padding(two, model, tmp_path):
    two.all(save_rows, model, tmp_path / "rows.npy")


def misuse(node):
    node.array("taken", (2, 512), align="rows")
    for message, shape, options in [
        ("align 'rows', not None", (2, 512), {}),
        ("must be 'rows' or None", (2, 512), {"align": 64}),
        ("reversed shape", (2, 512), {"align": "rows", "order": "F"}),
        ("has no rows", (), {"align": "rows"}),
    ]:
        with pytest.raises(dsm.UsageError, match=message):
            node.array("taken", shape, **options)
    with pytest.raises(dsm.LimitError, match="maximum"):
        node.array(None, 2**32, "u1", align="rows", page_size="2M")


def test_invalid_alignments_are_refused(two):
    two.workers[0].call(misuse)
