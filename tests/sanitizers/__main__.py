"""``make sanitize``: runs the seeds ``FIRST:END``."""

import sys
import tempfile
from pathlib import Path

from sanitizers.build import build
from sanitizers.running import run_seeds

seeds = range(*map(int, sys.argv[1].split(":")))
with tempfile.TemporaryDirectory(prefix="dsm-sanitized-") as folder:
    build(Path(folder))
    if failures := run_seeds(Path(folder), seeds):
        sys.exit(failures)
print(f"{len(seeds)} seeds, nothing found")
