#!/usr/bin/env python
"""64 Ray tasks each write one column of a shared matrix.

python examples/clusters/on_ray.py              # uses this host's Ray cluster, or starts one
python examples/clusters/on_ray.py head:6379
"""

import sys

import numpy as np
import ray

import dsm


@ray.remote
def fill(column, value):
    column[:] = value


ray.init(*sys.argv[1:2], runtime_env={"worker_process_setup_hook": dsm.ray.Hook()})
node = dsm.attach()
matrix = node.array("matrix", (2000, 64), consistency="release")
ray.get([fill.remote(column, index) for index, column in enumerate(matrix.T)])
assert (matrix == np.arange(64)).all()
print(f"tasks: 64, nodes: {len(node.nodes)}, checked")
