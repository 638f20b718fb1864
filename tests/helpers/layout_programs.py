"""Programs that make the same stores to shared and private arrays.  Each runs as worker `me` of `size`."""

import importlib
import math

import numpy as np

import dsm
from dsm.base.limits import OS_PAGE_BYTES


def _random(shape, dtype, seed):
    data = np.random.default_rng(seed).bytes(math.prod(shape) * dtype.itemsize)
    return np.ndarray(shape, dtype, bytearray(data))


def _check_equal(shared, private):
    assert (shared.shape, shared.dtype, shared.tobytes()) == (private.shape, private.dtype, private.tobytes())


def _barrier(node, size):
    node.barrier(f"team of {size}", size, timeout=20)


def import_extensions(node):
    importlib.import_module("ml_dtypes")


def deal_rows(node, me, size, shape, dtype, options, is_copy):
    initial, final = _random(shape, dtype, 0), _random(shape, dtype, 1)
    if is_copy:
        a = node.from_array("x", initial, align="rows", **options)
    else:
        initial[...] = fill = _random((), dtype, 2)
        a = node.array("x", shape, dtype, fill=fill, align="rows", **options)
    _check_equal(a, initial)
    if a.size:
        page = max(options["page_size"], OS_PAGE_BYTES)
        assert a.ctypes.data % page == 0 and a.strides[0] == math.ceil(a[:1].nbytes / page) * page
    _barrier(node, size)
    dsm.ref(a).array()[me::size] = final[me::size]
    _barrier(node, size)
    _check_equal(node.open("x"), final)


def write_views(node, me, size, shape, dtype, options, views):
    base, private = _random(shape, dtype, 0), [_random(shape, dtype, 1)]
    for index, is_transposed in views:
        view = base[(*np.index_exp[index], ...)]
        private.append(view.T if is_transposed else view)
    shared = node.open("x", timeout=20) if me % 2 else node.share("x", private, **options)

    def compare():
        for pair in zip(shared, private, strict=True):
            _check_equal(*pair)

    compare()
    for turn, view in enumerate(private):
        _barrier(node, size)
        view[...] = _random(view.shape, dtype, 2 + turn)
        if me == turn % size:
            shared[turn][...] = view
    _barrier(node, size)
    compare()
