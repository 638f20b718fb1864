"""A job that saves arrays with odd shapes, in files and in a checkpoint, and checks their contents."""

import numpy as np

import dsm

#: Shape, dtype and options.
ARRAYS = [
    (900_001, "i8", {}),
    ((1201, 1777), "S3", {"order": "F", "consistency": "release", "home": "cyclic", "page_size": 1 << 19}),
    (2**22 + 1, "u1", {"consistency": "bounded", "max_staleness": 0.05}),
    (2**22 - 128, "u1", {"consistency": "release", "home": "block"}),
    (9001, [(f"field {i}", "u1") for i in range(301)], {}),  # the header is longer than a page
    (7, "i2", {}),
    ((0, 3), "f8", {}),
]

if __name__ == "__main__":
    node = dsm.attach()
    expected = {}
    for index, (shape, dtype, options) in enumerate(ARRAYS):
        array = node.array(str(index), shape, dtype, **options)
        flat = array.reshape(-1, order="A").view("u1")
        values = np.random.default_rng(index).integers(1, 256, len(flat), "u1")
        mine = slice(len(flat) * node.rank // node.size, len(flat) * (node.rank + 1) // node.size)
        flat[mine] = values[mine]
        node.barrier()
        if node.rank == (index + 1) % node.size:
            node.save(f"whole-{index}.npy", array)
            node.save(f"view-{index}.npy", flat[70_001:-5])
            expected[f"whole-{index}.npy"] = expected[f"saved/dsm-000001/region-{index}.npy"] = values
            expected[f"view-{index}.npy"] = values[70_001:-5]
    node.step = 1
    for path, values in expected.items():
        assert np.load(path).tobytes("A") == values.tobytes(), path
