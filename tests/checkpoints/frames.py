"""A job with frames.  It saves on its first run.  On the next, each rank stores into its own rows."""

import numpy as np
import pandas as pd

import dsm

ROWS = 2048

if __name__ == "__main__":
    node = dsm.attach()
    floats = pd.DataFrame({"input": np.ones(ROWS), "x": np.zeros(ROWS)})
    mixed = floats.assign(n=np.arange(ROWS, dtype="i2"), kind=pd.Categorical(["a", "b"] * (ROWS // 2)))
    frames = node.share("frames", [mixed, floats])
    if node.step == 0:
        if node.rank == 0:
            for frame in frames:
                frame.at[9, "x"] = 7
        node.step = 1
    else:
        memory = np.asarray(node.region("frames"))
        before = node.page_table(memory, nodes="here")["faults_write"]
        for frame in frames:
            frame.loc[[node.rank], ["x"]] = [1]
        assert np.count_nonzero(node.page_table(memory, nodes="here")["faults_write"] > before) <= len(frames)
        node.barrier()
        for found, expected in zip(node.open("frames"), [mixed, floats], strict=True):
            expected.loc[9, "x"], expected.loc[: node.size - 1, "x"] = 7, 1
            pd.testing.assert_frame_equal(found, expected, check_column_type=False, check_categorical=False)
        print("checked")
