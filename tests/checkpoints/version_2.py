"""A job that needs version 2 of the format.  It saves on its first run, and checks on the next."""

import numpy as np
from ml_dtypes import bfloat16

import dsm

if __name__ == "__main__":
    node = dsm.attach()
    base = np.zeros(4)
    state = node.share(
        "state", {"base": base, "view": base[::-2], "masked": np.ma.zeros(2), "step": node.step}
    )
    rows = node.array("rows", (2, 2), "S3", fill=b"old", align="rows")
    weights = node.array("weights", 2, bfloat16)
    if node.step == 0:
        if node.rank == node.size - 1:
            state["base"][3], state["masked"][0], rows[1, 0], weights[1] = 7, np.ma.masked, b"new", 1.5
        node.step = 1
    else:
        assert (state["view"].tolist(), state["masked"].tolist(), state["step"]) == ([7, 0], [None, 0], 0)
        assert np.shares_memory(state["view"], node.open("state")["base"])
        assert rows.tolist() == [[b"old", b"old"], [b"new", b"old"]] and weights.tolist() == [0, 1.5]
        print("checked")
