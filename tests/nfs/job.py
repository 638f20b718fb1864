"""Save files and checkpoints on NFS for three steps, and compare them with what the server has stored.

The arguments are the server's path of the working directory, and the step at which the job must start.
"""

import sys
from pathlib import Path

import numpy as np

import dsm

LENGTH = 800_003


def values(step):
    return np.arange(1, LENGTH + 1) * -step


def main(server, first):
    node = dsm.attach()
    a = node.array("a", LENGTH, "i8")
    assert node.step == first
    assert np.array_equal(a, values(first))
    node.barrier()
    wrong = {}
    for step in range(first + 1, first + 4):
        part = (node.rank + step) % node.size
        mine = slice(LENGTH * part // node.size, LENGTH * (part + 1) // node.size)
        a[mine] = values(step)[mine]
        node.barrier()
        name = f"step-{step}.npy"
        if node.rank == 0:
            node.save(name, a)
        node.step = step
        checkpoint = f"saved/dsm-{step:06}/region-0.npy"
        for path in [server / name, server / checkpoint] if node.rank == 0 else [name, checkpoint]:
            if count := np.count_nonzero(np.load(path) != values(step)):
                wrong[str(path)] = int(count)
        node.barrier()
    assert not wrong, f"wrong items: {wrong}"
    assert np.array_equal(node.load(name, f"loaded after {first}"), values(step))
    node.barrier()
    if node.rank == 0:
        print(f"steps {first + 1} to {step} are intact with {node.size} workers")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
