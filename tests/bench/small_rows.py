"""Measures the rows named on standard input with little work; prints each result or traceback as JSON.

This is a separate process, because multiprocessing starts a helper that ends only with its parent.  Spawned
children import this file again, so the slow imports are inside the functions.
"""

import importlib
import sys
import traceback
from pathlib import Path


def shrink():
    from dsm.bench import basic, collectives, synchronization
    from dsm.bench.arrays import (
        access,
        columns,
        formats,
        large,
        memory_limit,
        npy_files,
        release,
        spill,
        system_calls,
        turns,
        watched,
        whole,
    )
    from dsm.bench.arrays import rows as indexed_rows
    from dsm.bench.faults import latency, steps, topology, transports
    from dsm.bench.harness import rows
    from dsm.bench.jobs import advice, dashboard, profile, programs, races, replicas, starting
    from dsm.bench.kernels import loops
    from dsm.bench.kernels.running import KERNELS
    from dsm.bench.services import memory, store
    from helpers.kernels import SMALL

    rows.ROUNDS, replicas._RELEASES = 1, 2
    latency._FAULTS, topology._OPERATIONS, basic._SCAN_BYTES = 48, 10, 8 << 20
    steps._CASES = {"mapped": (True, "1")}
    synchronization._HANDOVERS, synchronization._LOCAL_OPERATIONS = 20, 100
    basic._METADATA_PAGES, synchronization._OPERATIONS = 1 << 14, 50
    system_calls._SAVE_BYTES, system_calls._CALLS = 1 << 20, 10
    replicas._GRID = 64, 3
    advice._SIDE, advice._STEPS = 50, 4
    for name, (size, count) in SMALL.items():
        KERNELS[name] = KERNELS[name]._replace(size=size, steps=count)
    profile._NAMES = races._NAMES = ("stencil",)
    collectives._CALLS = loops._CALLS = 20
    indexed_rows._SIZE = 5000
    columns._SHAPE, columns._PASSES = (40, 40), 2
    turns._SHAPE, turns._STEPS = (600, 4), 8
    release._BARRIERS, release._PAUSE_S, release._PAGES, release._FILL_BYTES = 1, 0.0001, 64, 1 << 20
    store._SAMPLES, store._GET_BYTES = 5, 5 << 20
    transports._BYTES = 4 << 20
    memory_limit._BYTES = 4 << 20
    spill._LIMIT_BYTES, spill._UPDATES = 16 << 20, 20
    large._LIMIT_BYTES = 16 << 20
    starting._WORKERS = 2
    access._ROW_COUNT = 16
    watched._SECONDS = 0.05
    synchronization._BARRIERS = 20
    dashboard._SIZE, dashboard._INTERVAL_S = 64, 0.05
    memory._BLOCKS, memory._SINGLES, memory._BATCHES, memory._LARGES, memory._LARGE = 100, 20, 2, 1, 1 << 20
    memory._FEW, memory._MANY, memory._CLIENT_S = 2, 4, 0.1
    programs._NODES, programs._PLACEMENTS = (2,), ("0",)
    programs.OPTIONS["sort"] = programs.PLACED["sort"] = ("--keys", "100000")
    for name in set(programs.PLACED) - {"sort"}:
        del programs.PLACED[name]
    npy_files._ITEMS = 1 << 19
    formats._ELEMENTS, formats._ROUNDS = 2**20, 1
    whole._ELEMENTS = 600_000  # just enough to be divided


def main(quick):
    import msgspec

    from dsm.bench import ROWS
    from dsm.bench.harness import rows
    from dsm.testing import starting

    if quick:
        rows.placements = lambda: [("unpinned", None)]
    shrink()
    with starting.ForkServer() as server:
        for name in map(str.strip, sys.stdin):
            # A forked process cannot preload the library that `steps` needs.
            starting._current = server if quick and name != "steps" else None
            try:
                result = list(
                    importlib.import_module(f"dsm.bench.{ROWS[name]}").ROWS[name](lambda text: None)
                )
            except Exception:
                result = traceback.format_exc()
            print(msgspec.json.encode(result).decode(), flush=True)


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1]))  # for `helpers`
    main(sys.argv[1] == "quick")
