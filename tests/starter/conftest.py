"""`dsm.start` changes its process, so each test runs a script."""

import os
import subprocess
import sys
import textwrap

import pytest

PRELUDE = """
import os, signal, sys, threading, time
import numpy as np
import pytest
import dsm
from helpers.serial_scripts import check_serial, module, private_mib, refused
from helpers.waiting import wait_until
"""


@pytest.fixture
def run(tmp_path):
    """Run a script after ``node = dsm.start(OPTIONS)``, check its exit status, and return the process."""

    def run(source, options="workers=3, nodes=2", launcher=(), status=0):
        start = "" if options is None else f"node = dsm.start({options})\n"
        (tmp_path / "script.py").write_text(PRELUDE + start + textwrap.dedent(source))
        path = os.pathsep.join([os.environ["PYTHONPATH"], os.path.dirname(os.path.dirname(__file__))])
        done = subprocess.run(
            [sys.executable, *launcher, "script.py"], cwd=tmp_path, env=dict(os.environ, PYTHONPATH=path),
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert done.returncode == status, done.stdout + done.stderr
        return done

    return run
