"""One object of each picklable public class.

With a release on the path, ``python tests/released/pickles.py > tests/vectors/pickles_VERSION.json`` records
their pickles.  They contain module paths, which `test_pickles.py` keeps working.
"""

import json
import pickle
import sys
from multiprocessing.reduction import ForkingPickler

import dsm


def samples(node):
    """Create the objects.  They get the same numbers in every new cluster."""
    array, region, heap = node.array("array", 10), node.region("region", 4096), node.heap("heap")
    block, lease, table = heap.alloc(100), node.lease(4096, 600), node.pages("table", 4, 64)
    kinds = ("lock", "rwlock", "semaphore", "event", "condition", "atomic")
    return {
        **{kind: getattr(node, kind)(kind) for kind in kinds},
        "node": node,
        "array": array,
        "array reference": dsm.ref(array),
        "array info": node.arrays()["array"],
        "region": region,
        "heap": heap,
        "heap statistics": heap.statistics(),
        "block": block,
        "block reference": dsm.ref(block),
        "lease": lease,
        "lease reference": dsm.ref(lease),
        "lease info": node.leases()[0],
        "table": table,
        "object handle": dsm.ObjectHandle(1, 0, 2, 0, 64),
        "statistics": node.statistics(),
        "error": dsm.UsageError("wrong"),
    }


if __name__ == "__main__":
    with dsm.attach() as node:
        objects = {name: ForkingPickler.dumps(value, 4).hex() for name, value in samples(node).items()}
        public = [name for name in dsm.__all__ if callable(getattr(dsm, name))]
        names = {name: pickle.dumps(getattr(dsm, name), 0, fix_imports=False).decode() for name in public}
        json.dump({"cluster": node.cluster, "objects": objects, "names": names}, sys.stdout, indent=1)
