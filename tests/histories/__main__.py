"""Record and check the histories of real clusters: ``make histories``."""

from __future__ import annotations

import argparse
import secrets
import shutil
import tempfile
from pathlib import Path

from histories.checker import check_history
from histories.run import record_history
from histories.workload import PAGES


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m histories", description=__doc__)
    parser.add_argument("--runs", type=int, default=10, help="number of clusters (default: %(default)s)")
    parser.add_argument("--events", type=int, default=20, help="failures in each (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="seed of the first run")
    options = parser.parse_args()
    for seed in range(options.seed, options.seed + options.runs):
        folder = Path(tempfile.mkdtemp(prefix="dsm-histories-"))
        takeover = seed % 2 == 0 and shutil.which("etcd") is not None
        try:
            history = record_history(seed, options.events, folder, takeover)
            check_history(history, PAGES)
        except BaseException as error:
            error.add_note(f"The journals are in {folder}. Repeat with: make histories HISTORY_SEED={seed}")
            raise
        shutil.rmtree(folder)
        writes, unknown = sum(bool(step.writes) for step in history), sum(not step.end for step in history)
        print(
            f"seed {seed}: {len(history):,} operations are strictly serializable "
            f"({writes:,} writes, {unknown} with an unknown outcome{', a takeover' * takeover})",
            flush=True,
        )


if __name__ == "__main__":
    main()
