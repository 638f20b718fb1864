"""A real Jupyter kernel starts a job, and is interrupted, restarted and killed."""

import os
import signal

import pytest

from dsm.system.processes import proc
from helpers.documentation import ROOT
from helpers.waiting import wait_until

nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
manager = pytest.importorskip("jupyter_client.manager")

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning")

START = "import dsm, os, time\nnode = dsm.start(workers=3, nodes=2)\n"
CREATE = "a = node.array('a', 3)\n"


@pytest.fixture(autouse=True)
def _private_jupyter(monkeypatch, tmp_path):
    for name in "IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_CONFIG_DIR":
        monkeypatch.setenv(name, str(tmp_path / name))


class Kernel:
    def __init__(self, directory):
        environment = {name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"}
        self.manager, self.client = manager.start_new_kernel(cwd=directory, env=environment)

    def run(self, source, on_output=lambda text: None):
        """Return the cell's output, followed by the name of its exception."""
        texts = []

        def collect(message):
            texts.append(message["content"].get("text", ""))
            on_output("".join(texts))

        reply = self.client.execute_interactive(source, output_hook=collect, timeout=60)
        return "".join(texts) + reply["content"].get("ename", "")

    def job_processes(self):
        return list(
            map(int, self.run("print(*node.parallel(os.getpid)[1:], node.parallel(os.getppid)[1])").split())
        )


@pytest.fixture
def kernel(tmp_path):
    kernel = Kernel(tmp_path)
    yield kernel
    kernel.client.stop_channels()
    kernel.manager.shutdown_kernel(now=True)


def have_ended(pids):
    return all(proc.process_state(pid).letter in ("", "Z", "X") for pid in pids)


def test_a_job_survives_an_interrupt_and_ends_with_its_kernel(kernel):
    assert kernel.run(START + CREATE) == ""
    for word in "old", "new":
        kernel.run(f"def body(rows):\n    a[rows] += 1\n    print('{word}', node.rank)")
        lines = kernel.run("node.parallel_for(3, body);").splitlines()
        assert sorted(lines) == [f"{word} {rank}" for rank in range(3)]

    interrupts = []

    def interrupt(text):
        if text.count("sleeping") == 3 and not interrupts:
            interrupts.append(kernel.manager.interrupt_kernel())

    cell = "node.parallel(lambda: print('sleeping', node.rank, flush=True) or time.sleep(1000))"
    assert kernel.run(cell, interrupt).endswith("KeyboardInterrupt")
    assert kernel.run(START + "print(node.parallel(lambda: int(a.sum())))") == "[6, 6, 6]\n"
    assert kernel.run(START + CREATE) == "UsageError"
    assert "of 12" in kernel.run("node.map(time.sleep, [0.4] * 12);")

    first = kernel.job_processes()
    kernel.manager.restart_kernel()
    kernel.client.wait_for_ready(60)
    wait_until(lambda: have_ended(first))
    assert kernel.run(START + CREATE + "print(a.sum())") == "0.0\n"

    second = kernel.job_processes()
    os.kill(int(kernel.run("print(os.getpid())")), signal.SIGKILL)
    wait_until(lambda: have_ended(second))


def test_the_example_draws_its_picture(tmp_path):
    notebook = nbformat.read(ROOT / "examples" / "terrain.ipynb", 4)
    notebook.cells[-1].outputs.clear()
    nbclient.execute(notebook, cwd=tmp_path)
    assert "image/png" in notebook.cells[-1].outputs[0].data
