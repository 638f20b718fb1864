"""`dsm.numpy` starts a job in its process, so each test runs a script."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

PRELUDE = """
import os, signal, sys, threading, time, warnings
import numpy, pytest
import dsm
import dsm.numpy as np
from dsm.numpy import job, memory
from dsm.numpy.divided import Divided
from helpers.waiting import wait_until
N = memory.threshold
"""


@pytest.fixture
def python(tmp_path):
    """Run Python with these arguments, check its status, and return the process."""

    def python(*arguments, timeout=100, status=0):
        path = os.pathsep.join([os.environ["PYTHONPATH"], str(Path(__file__).parents[1])])
        done = subprocess.run(
            [sys.executable, *map(str, arguments)], cwd=tmp_path, env=dict(os.environ, PYTHONPATH=path),
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout,
        )  # fmt: skip
        assert done.returncode == status, done.stdout[-5000:] + done.stderr
        return done

    return python


@pytest.fixture
def run(python, tmp_path):
    """Run a script after ``node = dsm.start(OPTIONS)``."""

    def run(source, options="workers=3, nodes=2", launcher=()):
        start = "" if options is None else f"node = dsm.start({options})\n"
        (tmp_path / "script.py").write_text(PRELUDE + start + textwrap.dedent(source))
        return python(*launcher, "script.py")

    return run
