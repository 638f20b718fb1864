"""No two threads of a job write the same block of a file, so no two hosts do.  NFS would lose bytes."""

import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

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
