"""Kill a node in the middle of a computation, and get the right result anyway.

    dsm run -n 3 --nodes 3 --replicas 1 examples/survive.py --check
    python examples/survive.py --steps 100

The workers simulate heat spreading over a plate.  At the start, they print a `kill` command for each node.
Run one of them in another terminal, or pass `--kill NODE`.  To survive the loss of node 0 as well, add
`--metadata etcd` to `dsm run`.

dsm keeps the arrays and the barrier alive, so the program only has to repeat the work of dead ranks.  Each
step reads one grid and writes the other, which makes it safe to repeat.  After a barrier, all ranks see the
same `node.survivors`, so they agree on whether to repeat the step and on how to divide it.
"""

import argparse
import os
import signal
import sys

import numpy as np

import dsm
from dsm.inspection import ManagerConnection, socket_name


def together(node, work, *arguments):
    """Run `work(part, parts, *arguments)` on all living ranks, and repeat it if one of them dies."""
    while True:
        team = node.survivors
        work(team.index(node.rank), len(team), *arguments)
        node.barrier()
        if node.survivors == team:
            return
        if node.rank == node.survivors[0]:
            print(f"ranks {list(node.survivors)} repeat a step and continue")


def heat_edge(part, parts, grids):
    if part == 0:
        grids[:, 0] = 100


def spread(part, parts, old, new):
    """Set each inner point in one part of the rows to the mean of its neighbours."""
    first, end = (1 + (len(old) - 2) * each // parts for each in (part, part + 1))
    rows = old[first - 1 : end + 1]
    new[first:end, 1:-1] = (rows[:-2, 1:-1] + rows[2:, 1:-1] + rows[1:-1, :-2] + rows[1:-1, 2:]) / 4


def report(part, parts, grid, options):
    if part != 0:
        return
    print(f"mean temperature after {options.steps} steps: {grid.mean():.6f}, workers left: {parts}")
    if options.check:
        plain = np.zeros((2, *grid.shape))
        heat_edge(0, 1, plain)
        for step in range(options.steps):
            spread(0, 1, plain[step % 2], plain[1 - step % 2])
        if not np.array_equal(grid, plain[options.steps % 2]):
            sys.exit("wrong: the result differs from plain numpy")
        print("checked: the result equals that of plain numpy, bit for bit")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=128, help="rows and columns of the plate (128)")
    parser.add_argument("--steps", type=int, default=5000, help="number of steps (5000)")
    parser.add_argument("--kill", type=int, metavar="NODE", help="kill this node after half of the steps")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    if options.size < 3 or options.steps < 1:
        parser.error("--size must be at least 3, and --steps at least 1")

    node = dsm.attach(consistency=options.consistency)
    if options.kill not in (None, *node.nodes):
        parser.error(f"--kill must be one of the nodes {list(node.nodes)}")
    with ManagerConnection(socket_name(os.environ["DSM_NODE"])) as manager:
        print(f"rank {node.rank} runs on node {node.node_id}; to kill that node: kill -9 {manager.pid}")

    try:
        grids = node.array("grids", (2, options.size, options.size))
        together(node, heat_edge, grids)
        for step in range(options.steps):
            if step == options.steps // 2 and node.node_id == options.kill:
                os.kill(manager.pid, signal.SIGKILL)
            if step % 500 == 0 and node.rank == node.survivors[0]:
                print(f"step {step}, living ranks: {list(node.alive)}")
            together(node, spread, grids[step % 2], grids[1 - step % 2])
        together(node, report, grids[options.steps % 2], options)
    except dsm.NodeLostError:
        sys.exit(f"rank {node.rank} has lost its node")


if __name__ == "__main__":
    main()
