"""No two threads of a job write the same block of a file, so no two hosts do.  NFS would lose bytes."""

import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest

from helpers.matrix import EVERYTHING

BLOCK = 64 * 1024
PROGRAM = Path(__file__).with_name("odd_shapes.py")
STRACE = ("strace", "-ff", "--seccomp-bpf", "-y", "-s0", "-e", "trace=write,pwrite64,sendfile,lseek,close")
#: Name, descriptor, path, other arguments and result.
CALL = re.compile(r"^(\w+)\((\d+)<([^>]*)>(.*)\) += (\d+)$", re.MULTILINE)


def _writes(trace):
    """Yield the path, offset and length of each write in the trace of one thread."""
    positions = defaultdict(int)
    for name, fd, path, arguments, result in CALL.findall(trace):
        if name in ("lseek", "close"):
            positions[fd] = int(result)
        elif name == "pwrite64":
            yield path, int(arguments.split()[-1]), int(result)
        else:
            yield path, positions[fd], int(result)
            positions[fd] += int(result)


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
@pytest.mark.parametrize(("workers", "nodes"), [(3, 3), *([(2, 2), (5, 2), (5, 5), (7, 4)] * EVERYTHING)])
def test_every_file_block_has_one_writer(tmp_path, workers, nodes):
    options = f"-n {workers} --nodes {nodes} --checkpoint saved --every 0 --timeout 100".split()
    command = [*STRACE, "-o", "trace", sys.executable, "-m", "dsm", "run", *options, PROGRAM]
    subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, check=True)
    writers = defaultdict(set)
    for thread in tmp_path.glob("trace.*"):
        for path, offset, length in _writes(thread.read_text()):
            if length and Path(path).is_relative_to(tmp_path):
                for block in range(offset // BLOCK, -(-(offset + length) // BLOCK)):
                    writers[path, block].add(thread)
    assert [block for block, threads in writers.items() if len(threads) > 1] == []
    files = [*tmp_path.rglob("*.npy"), *tmp_path.rglob("manifest.json")]
    assert len(writers) == sum(-(-file.stat().st_size // BLOCK) for file in files), "the trace missed writes"


PINNED_HALVES = """
import dsm
node = dsm.attach()
a = node.array("a", (2, 1 << 18))
with node.pin(a[node.rank]):
    a[node.rank] = node.rank + 1
    node.step += 1
    node.save(f"{node.rank}.npy", a)
    node.barrier()
"""


def test_the_writer_of_a_border_does_not_wait_for_another_nodes_pin(tmp_path):
    (tmp_path / "job.py").write_text(PINNED_HALVES)
    options = "-n 2 --nodes 2 --checkpoint saved --every 0 --page-timeout 20 job.py"
    subprocess.run([sys.executable, "-m", "dsm", "run", *options.split()], cwd=tmp_path, check=True)
    assert [(np.load(file).T == [1, 2]).all() for file in tmp_path.rglob("*.npy")] == [True] * 3
