"""How a manager writes its parts of a saved file."""

import mmap
import os
import select
from unittest import mock

import numpy as np
import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.arrays import files as requests
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table import counts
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


@pytest.mark.parametrize("is_freed", [False, True])
@pytest.mark.parametrize("arrivals", [1, 300])
def test_a_write_fails_if_a_page_is_freed_and_returns_meanwhile(tmp_path, monkeypatch, arrivals, is_freed):
    monkeypatch.setattr(counts, "MAX_HOT", 0)  # versions stop at 255
    size = mmap.PAGESIZE
    region = RegionInfo(1, RegionOptions(nbytes=size, page_size=size), ADDRESS_LOW, (0,))
    engine, frames, data = Engine(0), Frames(region), os.urandom(size)
    engine.add_region(region)

    def arrive():
        frames.write(0, memoryview(data))
        versions = engine.regions[1].table.versions.low_bytes
        versions[0] = min(255, versions[0] + 1)

    def write_while_the_page_is_away(*arguments, write=requests._write_stripes):
        frames.reclaim(np.zeros(1, np.uint8))
        write(*arguments)
        arrive()

    for _ in range(arrivals):
        arrive()
    if is_freed:
        monkeypatch.setattr(requests, "_write_stripes", write_while_the_page_is_away)
    path, token, core, answers = tmp_path / "a.npy", os.urandom(16), mock.MagicMock(), []
    path.write_bytes((files.TEMPORARY_PREFIX + token).ljust(2 * size, b"\0"))
    service = requests.FileRequests(core, mock.Mock(engine=engine, frames={1: frames}))
    question = files.WriteStripes(1, 0, size, bytes(path), token, size, proc.host_identity())
    service._write(question, answers.append)
    done_fd, finish = core.loop.watch.call_args.args
    assert select.select([done_fd], [], [], 10)[0]
    finish(0)
    frames.close()
    assert path.read_bytes()[size:] == (bytes(size) if is_freed else data)
    assert answers == [files.FileAnswer(not is_freed)]
