"""Each example computes the right result on several nodes, with several workers and with all of its options.

The suite chooses a few runs that together use every value of every option.  With DSM_TEST_MATRIX=1
(`make matrix`), all combinations run, and the commands in the docstrings of the examples too.

The combinations run as forks (`helpers.forked`).  The other tests start new interpreters, as a user does.
"""

import importlib.util
import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from helpers.etcd import needs_etcd
from helpers.forked import CommandServer
from helpers.matrix import EVERYTHING

EXAMPLES = Path(__file__).parents[2] / "examples"
NAMES = sorted(path.stem for path in EXAMPLES.glob("*.py"))

#: The module that an example needs besides dsm and numpy.
NEEDS = {
    "anomalies": "zarr",
    "compiled": "numba",
    "factorize": "matplotlib",
    "gene_pool": "matplotlib",
    "terrain": "matplotlib",
    "waves": "matplotlib",
    "kmeans": "sklearn",
    "lease_cache": "sklearn",
}
#: The slow imports of each of these libraries.
PRELOADED = {
    "numba": ("numba",),
    "matplotlib": ("matplotlib.figure", "matplotlib.backends.backend_agg"),
    "sklearn": ("sklearn.cluster", "sklearn.datasets"),
}
#: A program without data races gives the same result under both.
MODELS = ("sequential", "release")
#: Options of every run: number of nodes, workers in addition to one on each node, and consistency.
PLACES = {
    "nodes": (1, 2, 4) if EVERYTHING else (1, 3),
    "more": (0, 2) if EVERYTHING else (0, 1),
    "--consistency": MODELS,
}
#: Options of each example, with more workers than work, odd sizes, and pages that are larger than the data.
OPTIONS = {
    "anomalies": {"--consistency": (False,)},
    "bounded_queue": {"--items": (1, 60), "--slots": (1, 5)},
    "columns": {"--rows": (40,), "--columns": (1, 1601), "--passes": (1, 6), "--consistency": (False,)},
    "compiled": {"--size": (3, 40)},
    "dashboard": {
        "--size": (3, 65),
        "--steps": (1, 40),
        "--rate": (50,),
        "--staleness": (0.005, 0.05),
        "--consistency": ("bounded", *MODELS),
    },
    "factorize": {"--window": (2,), "--steps": (2,)},
    # Versioned pages have no choice of consistency.
    "gene_pool": {"--items": (50,), "--generations": (1,), "--output": ("",), "--consistency": (False,)},
    "jacobi": {"--size": (3, 200), "--sweeps": (0, 9)},
    "kmeans": {"--points": (3, 1001), "--clusters": (1, 3), "--rounds": (2,), "--page-size": (4096, 65536)},
    "lease_cache": {"--seconds": (0.3,), "--rows": (90, 1000)},
    "matmul": {"--size": (1, 333), "--page-size": (4096, 2097152), "--no-prefetch": (False, True)},
    "pool": {"--size": (1, 75), "--rows": (1, 20), "--workers": (1, 3)},
    "sort": {"--keys": (3, 100_003), "--page-size": (4096, 65536)},
    "spectral": {"--size": (8, 51), "--consistency": (False,)},
    "survive": {"--size": (3, 40), "--steps": (1, 6)},
    "terrain": {"--size": (4, 333), "--sweeps": (1, 6)},
    "tsp": {"--cities": (3, 32)},
    # Only the larger size is divided.
    "waves": {"--size": (8, 801), "--steps": (0, 3), "--consistency": (False,)},
}
#: These have their own test on several nodes under the default consistency.
OWN_TEST = {"kmeans", "lease_cache", "survive", "terrain", "tsp"}
CHECKED = re.compile(r"^(checked: |\d+ items, each exactly once)", re.MULTILINE)
MOVED = re.compile(r"(\d+) pages moved")
PNG = b"\x89PNG\r\n\x1a\n"


def covering(rows):
    """Return a few of `rows` (dicts with the same keys) that contain all their values, the last row first."""
    missing, chosen = {item for row in rows for item in row.items()}, []
    while missing:
        chosen.append(max(reversed(rows), key=lambda row: len(missing & row.items())))
        missing -= chosen[-1].items()
    return chosen


def chosen_runs(name):
    """Return the runs of the suite.  The largest is repeated on two nodes under the default consistency."""
    rows = covering(matrix(name))
    default = rows[0] | {"--consistency": "sequential"}
    if default in matrix(name) and default not in rows and name not in OWN_TEST:
        rows.append(default | {"nodes": 2, "more": 0})
    return rows


def matrix(name):
    """Return every combination of options that an example accepts."""
    factors = PLACES | OPTIONS[name]
    rows = [dict(zip(factors, values, strict=True)) for values in itertools.product(*factors.values())]
    return [row for row in rows if name != "bounded_queue" or row["nodes"] + row["more"] >= 2]


def cases():
    for name in OPTIONS:
        for row in matrix(name) if EVERYTHING else chosen_runs(name):
            values = "-".join(f"{key.strip('-')}={value}" for key, value in row.items())
            yield pytest.param(name, row, id=f"{name}-{values}")


def largest(name):
    """Return the last value of each of an example's options."""
    return {key: values[-1] for key, values in OPTIONS[name].items()}


def arguments(options):
    """Return options as arguments; True stands for a flag, False for no argument."""
    pairs = (
        [key] if value is True else [key, str(value)] for key, value in options.items() if value is not False
    )
    return [word for pair in pairs for word in pair]


def consistency(name, model):
    return (
        [] if name in ("anomalies", "columns", "gene_pool", "spectral", "waves") else ["--consistency", model]
    )


def commands(name):
    """Return the commands in the docstring of an example."""
    lines = (EXAMPLES / f"{name}.py").read_text().split('"""')[1].splitlines()
    return [line.partition("#")[0].strip() for line in lines if re.match(r" {4}(dsm run|python) ", line)]


def run(command, cwd, status=0, environment=(), timeout=90):
    """Run a command; return its output, or its errors if `status` is not 0."""
    launcher = {"dsm": [sys.executable, "-m", "dsm"], "python": [sys.executable]}[command[0]]
    done = subprocess.run(
        [*launcher, *map(str, command[1:])],
        cwd=cwd,
        env={**os.environ, **dict(environment)},
        capture_output=True,
        text=True,
        timeout=timeout,
    )
    assert done.returncode == status, done.stdout + done.stderr
    if status == 0:
        assert done.stderr == ""
    return done.stderr if status else done.stdout


def launch(workers, nodes, *command, cwd):
    return run(["dsm", "run", "-n", workers, "--nodes", nodes, "--timeout", 60, *command], cwd)


def check_flag(name):
    return [] if name == "bounded_queue" else ["--check"]  # the queue always checks itself


@pytest.fixture(autouse=True)
def _skip_without_module(request):
    name = request.node.callspec.params.get("name") if hasattr(request.node, "callspec") else None
    if name in NEEDS and importlib.util.find_spec(NEEDS[name]) is None:
        pytest.skip(f"{name}.py needs {NEEDS[name]}")


@pytest.fixture(scope="module")
def servers():
    """A fork server for each library."""
    servers = {library: CommandServer(*modules) for library, modules in PRELOADED.items()}
    yield servers
    for server in servers.values():
        server.close()


@pytest.fixture
def forked(name, servers, command_server):
    with servers.get(NEEDS.get(name), command_server).forking():
        yield


def test_every_example_has_options_here():
    assert sorted(OPTIONS) == NAMES


def test_no_example_hides_a_module_of_the_standard_library():
    # Python searches the folder of the program first, so `import queue` in a library would find it there.
    assert not sys.stdlib_module_names & set(NAMES)


def test_the_chosen_runs_have_every_value():
    rows, chosen = matrix("matmul"), chosen_runs("matmul")
    assert len(chosen) == len(PLACES["nodes"]) + 1
    for option in rows[0]:
        assert {row[option] for row in chosen[:-1]} == {row[option] for row in rows}


@pytest.mark.parametrize(("name", "row"), list(cases()))
@pytest.mark.usefixtures("forked")
def test_the_result_is_right(name, row, tmp_path):
    nodes, workers = row["nodes"], row["nodes"] + row["more"]
    options = {key: value for key, value in row.items() if key.startswith("--")}
    program = [EXAMPLES / f"{name}.py", *arguments(options), *check_flag(name)]
    if workers == 1 and not EVERYTHING:
        output = run(["python", *program], tmp_path)
    else:
        output = launch(workers, nodes, *program, cwd=tmp_path)
    assert CHECKED.search(output), output
    assert nodes > 1 or set(MOVED.findall(output)) <= {"0"}


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.usefixtures("forked")
def test_the_race_check_finds_nothing(name, model, tmp_path, monkeypatch):
    monkeypatch.setenv("DSM_CONSISTENCY", model)
    launcher = [sys.executable, "-m", "dsm", "run", "--check-races", "-n", "2", "--nodes", "2"]
    program = [str(EXAMPLES / f"{name}.py"), *arguments(largest(name)), *consistency(name, model)]
    done = subprocess.run([*launcher, *program], cwd=tmp_path, capture_output=True, text=True, timeout=90)
    if (name, model) == ("dashboard", "sequential"):  # its viewer reads without synchronization, on purpose
        assert (" reads at " in done.stderr, done.returncode) == (True, 66), done.stderr
        return
    is_unchecked = name in ("gene_pool", "spectral") or (name, model) == ("pool", "sequential")
    closing = "nothing to check" if is_unchecked else "no race found"
    assert re.fullmatch(f"dsm run: {closing}.*\n", done.stderr), done.stderr
    assert done.returncode == 0


def test_the_chosen_runs_include_one_without_dsm_run():
    alone = {name for name in NAMES for row in chosen_runs(name) if row["nodes"] + row["more"] == 1}
    assert EVERYTHING or alone == set(NAMES) - {"bounded_queue"}


if EVERYTHING:  # this takes some minutes

    @pytest.mark.parametrize("name", [name for name in NAMES if name != "bounded_queue"])
    def test_it_runs_without_dsm_run(name, tmp_path):
        command = [
            "python",
            EXAMPLES / f"{name}.py",
            *arguments(largest(name)),
            *consistency(name, MODELS[-1]),
        ]
        assert CHECKED.search(run([*command, "--check"], tmp_path))

    @pytest.mark.parametrize("model", MODELS)
    @pytest.mark.parametrize("each", [1, 2, 3])
    @pytest.mark.parametrize("nodes", [1, 2, 3, 4])
    @pytest.mark.parametrize("name", NAMES)
    @pytest.mark.usefixtures("forked")
    def test_the_result_is_right_everywhere(name, nodes, each, model, tmp_path):
        if name == "bounded_queue" and nodes * each < 2:
            pytest.skip("the queue needs a producer and a consumer")
        program = [
            EXAMPLES / f"{name}.py",
            *arguments(largest(name)),
            *consistency(name, model),
            *check_flag(name),
        ]
        assert CHECKED.search(launch(nodes * each, nodes, *program, cwd=tmp_path))

    @pytest.mark.parametrize(
        ("name", "command"), [(name, command) for name in NAMES for command in commands(name)]
    )
    @pytest.mark.timeout(300)
    def test_the_commands_in_its_docstring_work(name, command, tmp_path):
        (tmp_path / "examples").symlink_to(EXAMPLES)
        output = run(shlex.split(command), tmp_path, timeout=290)  # at full size, some need a minute alone
        assert bool(CHECKED.search(output)) == ("--check" in command or name == "bounded_queue")


def test_tsp_finds_the_published_optimum(tmp_path):
    output = launch(4, 2, EXAMPLES / "tsp.py", "--check", cwd=tmp_path)
    assert "the shortest tour of 51 cities has length 426:" in output
    assert "checked: 426 is the known optimum" in output


def test_kmeans_agrees_with_scikit_learn(tmp_path):
    pytest.importorskip("sklearn")
    output = launch(3, 2, EXAMPLES / "kmeans.py", "--check", cwd=tmp_path)
    assert "checked: the result equals that of plain numpy" in output
    assert "checked: scikit-learn finds the same inertia" in output


def test_kmeans_without_scikit_learn_says_what_to_install(tmp_path):
    (tmp_path / "sklearn.py").write_text("raise ImportError('No module named sklearn')")
    path = os.pathsep.join([str(tmp_path), os.environ["PYTHONPATH"]])
    output = run(["python", EXAMPLES / "kmeans.py"], tmp_path, status=1, environment={"PYTHONPATH": path})
    assert output.count("\n") == 1
    assert "pip install scikit-learn" in output


def test_the_cache_is_read_in_every_way_until_its_leases_expire(tmp_path):
    pytest.importorskip("sklearn")
    output = launch(4, 2, EXAMPLES / "lease_cache.py", "--seconds", 4, "--check", cwd=tmp_path)
    for rank in range(4):
        assert f"rank {rank}: read 8 of 8 tiles from the cache, mapped 2" in output
    assert re.search(r"^dsm get: [1-9]\d+ bytes$", output, re.MULTILINE)
    assert "8 leases, the last one expires in" in output
    assert "0 bytes in use after the leases expired" in output


def test_terrain_writes_a_picture(tmp_path):
    pytest.importorskip("matplotlib")
    output = launch(3, 2, EXAMPLES / "terrain.py", "--size", 64, "--sweeps", 1, cwd=tmp_path)
    assert "workers: 3, nodes: 2" in output
    assert int(MOVED.search(output)[1]) > 0
    assert (tmp_path / "terrain.png").read_bytes().startswith(PNG)


def test_waves_draws_the_same_picture_with_plain_numpy(tmp_path):
    pytest.importorskip("matplotlib")
    plain = (EXAMPLES / "waves.py").read_text().replace("import dsm.numpy as np", "import numpy as np")
    assert "dsm" not in plain.split('"""', 2)[2]
    (tmp_path / "plain.py").write_text(plain)
    options = ["--size", 801, "--steps", 20]
    expected = run(["python", "plain.py", *options, "--output", "plain.png"], tmp_path)
    assert launch(3, 2, EXAMPLES / "waves.py", *options, cwd=tmp_path) == expected
    picture = (tmp_path / "waves.png").read_bytes()
    assert picture.startswith(PNG) and picture == (tmp_path / "plain.png").read_bytes()


def test_the_gene_pool_survives_a_worker_that_is_killed_during_an_edit(tmp_path):
    pytest.importorskip("matplotlib")
    launcher = [sys.executable, "-m", "dsm", "run", "-n", "3", "--nodes", "2", "--on-failure", "continue"]
    options = arguments({"--items": 60, "--generations": 3, "--kill": 0, "--check": True})
    command = [*launcher, EXAMPLES / "gene_pool.py", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90)
    assert done.returncode == 128 + signal.SIGKILL and "Traceback" not in done.stderr, done.stderr
    assert CHECKED.search(done.stdout), done.stdout
    epochs_of_the_victim = re.findall(r"epochs of each worker: \[(\d+)", done.stdout)
    assert len(epochs_of_the_victim) == 10 and max(map(int, epochs_of_the_victim)) < 25
    best, optimum = map(int, re.search(r"value of (\d+); the optimum is (\d+)", done.stdout).groups())
    assert 0.95 * optimum <= best <= optimum
    assert (tmp_path / "gene_pool.png").read_bytes().startswith(PNG)


@pytest.mark.parametrize(
    ("victim", "metadata", "model"),
    [(1, "embedded", "sequential"), pytest.param(0, "etcd", "release", marks=needs_etcd)],
)
def test_the_plate_survives_a_killed_node(victim, metadata, model, tmp_path):
    job = arguments({"-n": 3, "--nodes": 3, "--replicas": 1, "--metadata": metadata, "--timeout": 80})
    options = arguments({"--size": 40, "--steps": 80, "--kill": victim, "--consistency": model})
    command = [sys.executable, "-m", "dsm", "run", *job, EXAMPLES / "survive.py", *options, "--check"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90)
    assert done.returncode == 75, done.stderr
    assert "workers left: 2" in done.stdout and CHECKED.search(done.stdout), done.stdout


def test_the_queue_needs_two_workers(tmp_path):
    assert "dsm run -n 2" in run(["python", EXAMPLES / "bounded_queue.py"], tmp_path, status=1)


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_pools_may_start_their_processes_in_any_way(method, tmp_path):
    command = ["python", EXAMPLES / "pool.py", "--size", 40, "--workers", 2, "--check", "--method", method]
    assert CHECKED.search(run(command, tmp_path))


#: Code that breaks the result of an example or the one that it is compared with; `it` is the module.
BROKEN = {
    "anomalies": "it.anomalies = lambda tas: tas - tas.mean()",
    "columns": "np.outer = np.add.outer",
    "compiled": "it.reference = lambda *a: 0",
    "dashboard": "spread, n = it.spread, []; it.spread = lambda p: (n or p.fill(7), n.append(1), spread(p))",
    "factorize": "it.reference = lambda *a: 0",
    "gene_pool": "fitness = it.fitness; it.fitness = lambda *a: fitness(*a) + 1",
    "jacobi": "it.reference = lambda size, sweeps: np.ones((size, size))",
    "kmeans": "it.reference = lambda data, k, n: (data[:k] + 1, None, n)",
    "lease_cache": "get = it.get; it.get = lambda *a: (tile := get(*a)) is not None and tile + 1",
    "matmul": "matmul = np.matmul; np.matmul = lambda a, b, out: matmul(a, b + 1, out=out)",
    "pool": "it.np.bincount = lambda *a, **k: bincount(*a, **k) + (os.getpid() != mine)",
    "sort": "it.np.concatenate = lambda parts: concatenate(parts[::-1])[::-1] + 1",
    "spectral": "solve = it.solve; it.solve = lambda *a: solve(*a) + 1e-9",
    "survive": "it.together = lambda node, work, *a: work is it.spread or work(0, 1, *a)",
    "tsp": "it.split = lambda road, rule, price, best: (None, [])",
    "waves": "it.step = lambda is_water, old, now: (now, 2 * old)",
}


@pytest.mark.parametrize("name", sorted(BROKEN))
def test_check_reports_a_wrong_result(name, tmp_path):
    program = tmp_path / "broken.py"
    program.write_text(
        "import importlib.util, os, sys\n"
        "import numpy as np\n"
        "bincount, concatenate, mine = np.bincount, np.concatenate, os.getpid()\n"
        f"spec = importlib.util.spec_from_file_location({name!r}, {str(EXAMPLES / name)!r} + '.py')\n"
        f"it = sys.modules[{name!r}] = importlib.util.module_from_spec(spec)\n"
        "spec.loader.exec_module(it)\n"
        f"{BROKEN[name]}\n"
        "it.main()\n"
    )
    options = {
        "compiled": ["--size", 10],
        "spectral": ["--size", 8],
        "dashboard": ["--size", 65, "--steps", 40],
        "factorize": ["--window", 2, "--steps", 1],
        "gene_pool": ["--items", 20, "--generations", 1],
        "pool": ["--method", "fork", "--size", 40],
        "sort": ["--keys", 1000],
        "matmul": ["--size", 50],
        "waves": ["--size", 50],
    }
    output = run(["python", program, "--check", *options.get(name, [])], tmp_path, status=1)
    assert output.startswith("wrong: ")
    assert output.count("\n") == 1


@pytest.mark.parametrize("output", ["/dev/full", "/nowhere/terrain.png"])
def test_a_picture_that_cannot_be_written_is_reported_in_one_line(output):
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / "terrain.py"), "--size", "64", "--output", output],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"cannot write the picture to {output}: ")


TINY_DISK = """
set -e
mount -t tmpfs -o size=64k none "$1"
"$2" "$3" --size 600 --output "$1/terrain.png"
"""


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="mounts: needs root")
def test_a_full_disk(tmp_path):
    script = [TINY_DISK, "sh", str(tmp_path), sys.executable, str(EXAMPLES / "terrain.py")]
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", *script], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1
    assert done.stderr.splitlines() == [
        f"cannot write the picture to {tmp_path}/terrain.png: No space left on device"
    ]
