"""Directories to spill to."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from dsm.errors import UsageError
from dsm.system.files import spill
from helpers.matrix import IS_LARGE

#: The size of each small file system in MiB.  `make large` adds those that take longer to fill.
SIZES = {"ext4": 64} | ({"xfs": 320, "btrfs": 200} if IS_LARGE else {})


@pytest.fixture
def directory(tmp_path):
    try:
        spill.check_directory(str(tmp_path))
    except UsageError as error:
        pytest.skip(str(error))
    return str(tmp_path)


class SmallDisk:
    def __init__(self, path):
        self.path = path
        self._filler = Path(path, "filler")

    @property
    def free_bytes(self):
        subprocess.run(["sync", "-f", self.path], check=True)
        return shutil.disk_usage(self.path).free

    def fill(self):
        with self._filler.open("ab") as file:
            for step in (1 << 20, 4096):
                with contextlib.suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), self._filler.stat().st_size, step)

    def make_room(self):
        os.truncate(self._filler, 0)
        assert self.free_bytes


@pytest.fixture(params=SIZES)
def small_disk(request, tmp_path):
    """A file system in a private mount namespace, which ends with the test."""
    make = f"mkfs.{request.param} -q" + (" -b 4096" if request.param == "ext4" else "")
    script = f"truncate -s {SIZES[request.param]}M image && {make} image >&2 && mkdir disk"
    script += " && mount -o loop image disk && rm image && echo && cat"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(["unshare", "-m", "sh", "-c", script], cwd=tmp_path, text=True, **pipes) as holder:
        if not holder.stdout.readline():
            pytest.skip(f"cannot mount a small file system: {holder.stderr.read()}")
        yield SmallDisk(f"/proc/{holder.pid}/cwd/disk")
