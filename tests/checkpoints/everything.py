"""Creates one of everything that a checkpoint holds or, when resumed, checks it.

This program saved tests/vectors/checkpoint_v1 with two workers on two nodes.  Never regenerate it.
"""

import numpy as np

import dsm

ARRAYS = {
    "../größe/a b": np.arange(12.0).reshape(3, 4).T,
    "manifest.json": np.array([(1, "ä"), (2, "b")], [("数", ">i2"), ("text", "U2")]),
    "overlapping": np.arange(3, dtype="<u4").view(
        {"names": ["a", "b"], "formats": ["<u4", "u1"], "offsets": [0, 0]}
    ),
    "scalar": np.array("2020-02-29", "M8[D]"),
    "empty": np.zeros((0, 3)),
}
HEAPS = {
    "pooled": {"kind": "eager", "consistency": "release", "min_system_alloc": 65536},
    "debug": {"debug": True, "min_system_alloc": 4096},
    "direct": {"manager": "direct"},
}


def create():
    for name, values in ARRAYS.items():
        node.from_array(name, values)
    for row, (name, options) in enumerate(HEAPS.items()):
        heap = node.heap(name, **options)
        for column in range(node.rank, 4, node.size):
            block = heap.alloc(40)
            block.array()[:] = column + 1
            addresses[row, column] = block.address
    assert stale[0] == 0
    node.barrier()
    if node.rank == 0:
        zeroed[:] = 0
        stale[:] = 5
        raw.buffer[:] = b"raw"
        node.array("placed", 1, home=1)[:] = 8
        node.atomic("counter").store(-(2**63))
        for row, name in enumerate(HEAPS):
            node.heap(name).block(addresses[row, 3], 40).free()  # from the other node's pool


def check():
    assert set(node.arrays()) == {*ARRAYS, "addresses", "zeroed", "stale", "placed"}
    for name, values in ARRAYS.items():
        assert np.array_equal(node.from_array(name, np.zeros_like(values)), values)
    assert (zeroed[0], stale[0], node.open("placed")[0], bytes(raw.buffer)) == (0, 5, 8, b"raw")
    assert node.atomic("counter", 3).load() == -(2**63)
    for row, (name, options) in enumerate(HEAPS.items()):
        heap = node.heap(name, **options)
        assert heap.statistics().in_use == 3
        blocks = [heap.block(address, 40) for address in addresses[row, :3]]
        blocks += [heap.alloc(40) for _ in range(3)]
        assert [set(block.array()) for block in blocks] == [{1}, {2}, {3}, {0}, {0}, {0}]
        heap.check()
        for block in blocks:
            block.free()
        assert (heap.statistics().in_use, heap.statistics().allocated) == (0, 0)
    print("checked step", node.step)


node = dsm.attach()
addresses = node.array("addresses", (len(HEAPS), 4), "i8", consistency="release")
zeroed = node.array("zeroed", 3, fill=7, page_size=65536, home="block", consistency="sequential")
stale = node.array("stale", 1, consistency="bounded", max_staleness=3600)
raw = node.region("raw", 3, consistency="sequential")
if node.step == 0:
    create()
    node.step = 7
elif node.rank == 0:
    check()
