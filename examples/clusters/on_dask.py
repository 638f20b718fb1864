#!/usr/bin/env python
"""64 Dask tasks each write one column of a shared matrix, and dask.array sums the rows.

python examples/clusters/on_dask.py                  # starts workers on this host
python examples/clusters/on_dask.py scheduler:8786
"""

import sys

import dask.array
import numpy as np
from distributed import Client

import dsm


def fill(column, value):
    column[:] = value


if __name__ == "__main__":
    with Client(sys.argv[1]) if sys.argv[1:] else Client(host="127.0.0.1") as client:
        client.register_plugin(dsm.dask.Plugin())
        node = dsm.attach()
        matrix = node.array("matrix", (2000, 64), consistency="release")
        client.gather(client.map(fill, list(matrix.T), range(64)))

        sums = node.array("sums", 2000)
        dask.array.from_array(matrix, chunks=(512, 64)).sum(axis=1).store(sums, lock=False)
        assert (matrix == np.arange(64)).all() and (sums == sum(range(64))).all()
        print(f"tasks: 64, nodes: {len(node.nodes)}, checked")
