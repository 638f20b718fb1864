"""Runs a program under `--check-races`, and parses the report."""

import re
import subprocess
import sys

PREAMBLE = """\
import os, signal, time, dsm, numpy as np
node = dsm.attach()
rank, turn = node.rank, node.atomic("turn", relaxed=True)

def wait_for(number):  # a relaxed atomic fixes the timing, but orders no memory
    while turn.load() < number:
        time.sleep(0.001)
"""


def run_checked(folder, code, *options, ranks=2, nodes=2):
    (folder / "job.py").write_text(PREAMBLE + code)
    command = [sys.executable, "-m", "dsm", "run", "--check-races", "-n", str(ranks), "--nodes", str(nodes)]
    command += ["--timeout", "100", *options, "job.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True)


def races_in(done):
    """Map each race to its lines, without file names and line numbers."""
    text = re.sub(r"(?: at)? \S*job.py:\d+ ", ":", done.stderr)
    found = re.findall(r"race in (.*)\n((?:  .*\n)+)", text)
    return {title: [line.strip() for line in lines.splitlines()] for title, lines in found}


def assert_clean(done):
    assert re.fullmatch(r"dsm run: no race found in [^.]*\n", done.stderr), done.stderr
    assert done.returncode == 0
