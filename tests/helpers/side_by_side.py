"""Compares rows of ``dsm bench`` between a git revision and this checkout (``make compare``).

A shared machine changes its speed by half within seconds.  So both versions are started and take turns round
by round, and each ratio comes from two adjacent rounds.  The scheduler's placement lasts for a whole cluster,
so each row starts several times.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import site
import socket
import statistics
import subprocess
import sys
import tempfile
import venv
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
#: Runs in either version.  It sends an empty line when its turn ends, and a line for each result.
_MEASURE = """
import argparse, importlib, json, socket, sys
for command, module in [  # the newest layout first
    ("dsm.cli.bench", "dsm.bench.harness.rows"),
    ("dsm.cli.bench", "dsm.cli.bench.harness.rows"),
    ("dsm.bench", "dsm.bench.rows"),
]:
    try:
        bench, rows = importlib.import_module(command), importlib.import_module(module)
        break
    except ImportError:
        continue

channel, combine = socket.socket(fileno=int(sys.argv[1])), rows.combine

def wait_for_turn():
    channel.sendall(b"\\n")
    if not channel.recv(1):
        sys.exit(1)

def rounds(label, progress, count=None):
    for number in range(int(sys.argv[2])):
        wait_for_turn()
        yield number
    wait_for_turn()

def report(row, values):
    name = row.row.partition(" against ")[0].rstrip(",")  # a row may choose another baseline in each run
    label = f"{name}, {row.placement} ({row.unit})"
    channel.sendall(json.dumps([label, list(values)]).encode() + b"\\n")
    return row

def report_rounds(name, unit, values, *baselines, **options):
    return report(combine(name, unit, values, *baselines, **options), values)

def report_table(table):
    for row in table:
        report(row, [row.value])

rows.rounds, rows.combine, rows.format_table = rounds, report_rounds, report_table
wait_for_turn()
sys.exit(bench.run(argparse.Namespace(rows=[sys.argv[3]], write=False, nodes=2, json=None)))
"""


def build(revision: str, tree: Path) -> Path:
    """Build a revision with the libraries of this environment, and return its interpreter."""
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", revision])
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    venv.create(tree / ".venv", symlinks=True)
    (packages,) = tree.glob(".venv/lib/*/site-packages")
    (packages / "revision.pth").write_text("\n".join([str(tree), *site.getsitepackages()]))
    python = tree / ".venv/bin/python"
    subprocess.run([python, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=tree, check=True)
    subprocess.run([python, "-m", "compileall", "-q", "dsm"], cwd=tree, check=True)
    return python


def take_turns(pythons: list[Path], row: str, rounds: int) -> list[dict[str, list[float]]]:
    """Measure a row once with each interpreter, and return the values of their rounds."""
    results: list[dict[str, list[float]]] = [{} for _ in pythons]
    with contextlib.ExitStack() as stack:
        processes, running = [], []
        for python, result in zip(pythons, results, strict=True):
            ours, theirs = socket.socketpair()
            with theirs:
                command = [python, "-P", "-c", _MEASURE, str(theirs.fileno()), str(rounds), row]
                process = subprocess.Popen(command, pass_fds=[theirs.fileno()], stdout=subprocess.DEVNULL)
            processes.append(stack.enter_context(process))
            lines = stack.enter_context(stack.enter_context(ours).makefile())
            lines.readline()
            running.append((ours, lines, result))
        while running:
            channel, lines, result = side = running.pop(0)
            channel.sendall(b"x")
            while (line := lines.readline()).strip():
                result.setdefault(*json.loads(line))  # the final table adds the rows without rounds
            if line:
                running.append(side)
    if any(process.returncode for process in processes):
        raise SystemExit(f"cannot measure the row {row!r} in both versions")
    return results


def summary(starts: list[list[float]]) -> tuple[float, float, float]:
    """Return the median ratio and its 90 % interval, from a bootstrap over the starts and their rounds."""
    draw = random.Random(0).choices
    medians = [
        statistics.median(
            ratio for start in draw(starts, k=len(starts)) for ratio in draw(start, k=len(start))
        )
        for _ in range(1000)
    ]
    low, *_, high = statistics.quantiles(medians, n=20)
    return statistics.median(ratio for start in starts for ratio in start), low, high


def compare(old: Path, row: str, starts: int, rounds: int) -> None:
    """Print the ratios of this checkout to the old version."""
    ratios = defaultdict(list)
    labels: set[str] = set()
    for start in range(starts):
        order = 1 if start % 2 else -1
        before, after = take_turns([old, Path(sys.executable)][::order], row, rounds)[::order]
        labels.update(before, after)
        for label in (it for it in before if it in after and all(before[it])):
            ratios[label].append([b / a for a, b in zip(before[label], after[label], strict=True)])
    for label, values in ratios.items():
        median, low, high = summary(values)
        print(f"{label:76}{median:5.2f}  {low:.2f} to {high:.2f}{'  higher' * (low > 1)}", flush=True)
    for label in sorted(labels - ratios.keys()):
        print(f"{label:76}no ratio: missing or zero in one version", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("rows", nargs="+")
    parser.add_argument("--starts", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as tree:
        old = build(options.revision, Path(tree))
        for row in options.rows:
            compare(old, row, options.starts, options.rounds)


if __name__ == "__main__":
    main()
