import json
import sys
import textwrap

import pytest

from helpers.commands import CommandProcess

PREAMBLE = "import os, signal, sys, threading, time, dsm, numpy as np\n"


class ProfiledJob(CommandProcess):
    def __init__(self, command, directory, environment):
        super().__init__(command, directory, environment)
        self.directory = directory / "profile"

    def summary(self, status=0):
        assert self.status() == status, self.stderr
        print(self.stderr)
        return json.loads((self.directory / "summary.json").read_text())


@pytest.fixture
def profile(tmp_path):
    """Start a job.  With a `launcher`, it gets DSM_PROFILE; otherwise, it runs on two nodes of `dsm run`."""
    started = []

    def start(*words, code=None, launcher=None, **environment):
        if code is not None:
            (tmp_path / "program.py").write_text(PREAMBLE + textwrap.dedent(code))
            words = (*words, "program.py")
        if launcher:
            environment.setdefault("DSM_PROFILE", "profile")
        default = [sys.executable, "-m", "dsm", "run", "-n", "2", "--nodes", "2", "--profile", "profile"]
        started.append(ProfiledJob([*(launcher or default), *words], tmp_path, environment))
        return started[-1]

    yield start
    for job in started:
        job.stop()
