"""Real Dask and Ray clusters behind one interface, for a client that runs on the simulated host alpha."""

import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path

import dsm
from dsm.system.processes import proc
from helpers.processes import all_processes_marked
from helpers.waiting import wait_until

TIMEOUT_S = 100


def managers():
    """Return the process ids of the managers on all simulated hosts."""
    pids = all_processes_marked("HOME", str(Path.home()))
    return {pid for pid in pids if "dsm.manager" in proc.command_line(pid)}


class TaskEngine(contextlib.ExitStack):
    """Starts an engine's daemons.  They do not inherit variables that the client sets later."""

    def __init__(self):
        super().__init__()
        assert socket.gethostname() == "alpha", "engines must run in a private network"
        self.environment = dict(os.environ)

    def spawn(self, host, *arguments, **options):
        command = [Path.home().parent / f"on-{host}", sys.executable, *map(str, arguments)]
        with open(Path.home() / "engine.log", "a") as log:
            options = {"stdout": log, "stderr": log, **options}
            process = self.enter_context(subprocess.Popen(command, env=self.environment, **options))
        self.callback(process.terminate)
        return process

    def call(self, host, function, *args):
        return self.get(self.submit(host, function, *args))


class DaskEngine(TaskEngine):
    address = "beta:8786"
    #: Connects a client in another process.
    connect_code = (
        "import distributed; c = distributed.Client('beta:8786'); c.register_plugin(dsm.dask.Plugin())"
    )

    def start(self, **workers):
        self.scheduler = self.spawn(
            "beta", "-m", "distributed.cli.dask_scheduler", "--host=beta", "--no-dashboard"
        )
        for host, count in workers.items():
            self.add_host(host, count)
        self._workers = sum(workers.values())

    def add_host(self, host, count, threads=1):
        return self.spawn(
            host, "-m", "distributed.cli.dask_worker", self.address, f"--host={host}", f"--nworkers={count}",
            f"--nthreads={threads}", "--no-dashboard", f"--resources={host}={threads}",
            "--memory-limit=250MB",
        )  # fmt: skip

    def connect(self):
        self.connect_plainly().register_plugin(dsm.dask.Plugin())

    def connect_plainly(self, awaits_workers=True, setup=None):
        """Connect without dsm.  The workers call `setup` before their tasks."""
        import distributed

        self.client = self.enter_context(distributed.Client(self.address, timeout=TIMEOUT_S))
        if awaits_workers:
            self.client.wait_for_workers(self._workers or 1, TIMEOUT_S)
        if setup:
            self.client.run(setup)
        return self.client

    def disconnect(self):
        self.client.close()

    def workers_on(self, host):
        return [worker for worker, name in self.client.run(socket.gethostname).items() if name == host]

    def submit(self, host, function, *args):
        return self.client.submit(function, *args, resources={host: 1}, pure=False)

    def put(self, value):
        return self.client.scatter(value)

    def get(self, future):
        return future.result(TIMEOUT_S)


class RayEngine(TaskEngine):
    address = "beta:6379"
    connect_code = (
        "import ray; ray.init('beta:6379', runtime_env={'worker_process_setup_hook': dsm.ray.Hook()})"
    )

    def __init__(self):
        # Without this file, Ray queries cloud metadata servers even if usage statistics are disabled.
        (Path.home() / "ray_bootstrap_config.yaml").write_text("{}")
        os.environ.update(RAY_USAGE_STATS_ENABLED="0", RAY_TMPDIR=str(Path.home().parent))
        os.environ.update(RAY_enable_worker_prestart="0", RAY_prestart_worker_first_driver="0")
        # These hosts share their processors with other tests.  At Ray's default of 15, its workers would get
        # a thirtieth of the time of any other process.
        os.environ.update(RAY_worker_niceness="0")
        super().__init__()

    def start(self, beta=0, alpha=0, **workers):
        self.spawn(
            "alpha", "-m", "ray.scripts.scripts", "get-auth-token", "--generate", stdout=subprocess.DEVNULL
        ).wait(TIMEOUT_S)
        self._start_ray("beta", beta, "--head", "--include-dashboard=false")
        for host, count in {"alpha": alpha, **workers}.items():
            self.add_host(host, count)

    def add_host(self, host, count):
        self._start_ray(host, count, f"--address={self.address}")

    def _start_ray(self, host, count, *options):
        log = Path.home() / f"ray-{host}.log"
        with log.open("w") as file:
            process = self.spawn(
                host, "-um", "ray.scripts.scripts", "start", "--block", *options, f"--num-cpus={count}",
                f"--node-ip-address={socket.gethostbyname(host)}", "--object-store-memory=80000000",
                f'--resources={{"{host}": {count}, "TPU": 0}}', stdout=file,
            )  # fmt: skip
        wait_until(lambda: "--block" in log.read_text() or process.poll(), TIMEOUT_S)
        assert process.returncode is None

    def connect(self, hook=None):
        import ray

        self.ray, self.put, self.disconnect = ray, ray.put, ray.shutdown
        self.callback(ray.shutdown)
        ray.init(self.address, runtime_env={"worker_process_setup_hook": hook or dsm.ray.Hook()})

    def connect_plainly(self, awaits_workers=True, setup=None):
        import ray

        self.ray = ray
        self.callback(ray.shutdown)
        ray.init(self.address, runtime_env=setup and {"worker_process_setup_hook": setup})
        return ray

    def submit(self, host, function, *args):
        return self.ray.remote(resources={host: 1})(lambda *given: function(*given)).remote(*args)

    def get(self, future):
        return self.ray.get(future, timeout=TIMEOUT_S)
