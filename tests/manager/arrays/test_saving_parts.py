"""How a manager writes its parts of a saved file."""

import mmap
import os

import numpy as np
import pytest

from dsm.manager.arrays import files as requests
from dsm.protocol.wire import files
from dsm.system.files import file_systems
from dsm.system.libc import libc
from dsm.system.processes import proc

PART = 4 << 20


def is_cached(path, offset):
    contents, flags = np.memmap(path, mode="r"), np.zeros(PART // mmap.PAGESIZE, np.uint8)
    assert libc.mincore(contents.ctypes.data + offset, PART, flags.ctypes.data) == 0
    return (flags & 1).mean() > 0.5


def test_the_earlier_parts_of_a_large_file_leave_the_cache(tmp_path, monkeypatch):
    if file_systems.type_of(str(tmp_path)) == file_systems.TMPFS:
        pytest.skip("the cache is this file system's only storage")
    monkeypatch.setattr(requests, "_UNCACHED_FILE_BYTES", 4 * PART)
    path, token, data = tmp_path / "a.npy", os.urandom(16), os.urandom(PART)
    path.write_bytes(files.TEMPORARY_PREFIX + token)
    os.truncate(path, 4 * PART)
    with open(os.memfd_create("frames"), "r+b", buffering=0) as frames:
        frames.write(data)
        for offset in (PART, 2 * PART, 3 * PART):
            question = files.WriteStripes(1, 0, PART, bytes(path), token, offset, proc.host_identity())
            requests._write_stripes(question, [(frames.fileno(), 0, PART)])
    assert not is_cached(path, PART)
    assert path.read_bytes()[PART:] == 3 * data
