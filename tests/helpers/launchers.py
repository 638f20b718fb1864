"""Real Slurm and MPI launchers on simulated hosts.  A missing launcher skips the test."""

import contextlib
import os
import shutil
import subprocess
import sys

import pytest

from helpers.waiting import wait_until

SLURM_SETTINGS = """
ClusterName=dsm
SlurmctldHost=alpha
AuthInfo=socket={directory}/munge
StateSaveLocation={directory}
SlurmctldPidFile={directory}/controller.pid
SlurmdPidFile={directory}/%n.pid
SlurmdSpoolDir={directory}/%n
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,bf_interval=1
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
MailProg=/bin/true
KillWait=2
MessageTimeout=60
{nodes} CPUs=32
PartitionName=main Nodes=ALL Default=YES
"""


class Launcher:
    """Runs commands on alpha, in an environment that is set up for one launcher."""

    def __init__(self, hosts, template, **variables):
        self.hosts, self._template = hosts, template
        self.environment = {**os.environ, "PATH": _path(), **variables}
        #: The launcher's processes that outlive a job.
        self.daemons = set()

    def python(self, size, *options):
        """Return the command that starts `size` interpreters, the first half of them on alpha."""
        return [*self._template.format(size=size, half=size // 2).split(), *options, sys.executable]

    @contextlib.contextmanager
    def start(self, *command, host=0, output=subprocess.PIPE):
        with subprocess.Popen(
            [*self.hosts.command(host), *command], env=self.environment, cwd=self.hosts.home, text=True,
            stdin=subprocess.DEVNULL, stdout=output, stderr=output,
        ) as process:  # fmt: skip
            try:
                yield process
            finally:
                process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(10)
                process.kill()

    def run(self, *command):
        with self.start(*command) as process:
            streams = process.communicate(timeout=100)
        return subprocess.CompletedProcess(command, process.returncode, *streams)

    def output(self, *command):
        done = self.run(*command)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


def _path():
    return os.pathsep.join([f"{sys.prefix}/bin", os.environ["PATH"], f"{sys.prefix}/mpich/bin", "/usr/sbin"])


def _find(program, remedy):
    return shutil.which(program, path=_path()) or pytest.skip(f"{program} is not installed: {remedy}")


@contextlib.contextmanager
def openmpi(hosts):
    _find("prted", "run `make setup`")
    yield Launcher(
        hosts,
        "mpirun -n {size} --host alpha:{half},beta:{half}",
        OMPI_ALLOW_RUN_AS_ROOT="1",
        OMPI_ALLOW_RUN_AS_ROOT_CONFIRM="1",
        PRTE_MCA_hwloc_default_binding_policy="core:overload-allowed",
        PRTE_MCA_plm_ssh_agent=hosts.remote_shell,
    )


@contextlib.contextmanager
def mpich(hosts):
    directory = os.path.dirname(_find("mpiexec.hydra", "run `make engines`"))
    yield Launcher(
        hosts,
        "mpiexec.hydra -n {size} -hosts alpha:{half},beta:{half}",
        HYDRA_LAUNCHER="ssh",
        HYDRA_LAUNCHER_EXEC=hosts.remote_shell,
        PATH=directory + os.pathsep + _path(),
    )


@contextlib.contextmanager
def intel(hosts):
    directory = f"{sys.prefix}/impi"
    if not os.path.isdir(directory):
        pytest.skip(f"Intel MPI is not installed: run `pip install --no-deps --prefix {directory} impi_rt`")
    command = directory + "/bin/mpiexec.hydra -n {size} -ppn {half} -hosts alpha,beta"
    shell = {"I_MPI_HYDRA_BOOTSTRAP": "ssh", "I_MPI_HYDRA_BOOTSTRAP_EXEC": hosts.remote_shell}
    yield Launcher(hosts, command, I_MPI_ROOT=directory, **shell)


@contextlib.contextmanager
def ssh(hosts):
    """Let `dsm run --hosts` use the hosts' remote shell in place of ssh."""
    directory = hosts.home.parent
    (directory / "ssh").symlink_to(hosts.remote_shell)
    yield Launcher(hosts, "", PATH=f"{directory}{os.pathsep}{_path()}")


@contextlib.contextmanager
def slurm(hosts, count=0):
    """Start a controller, two compute nodes, and a MUNGE daemon with its own key and socket.

    With a `count`, that many compute nodes run on alpha instead.
    """
    nodes, places = "NodeName=alpha,beta", list(enumerate(hosts.names))
    if count:
        nodes = f"NodeName=n[1-{count}] NodeHostname=alpha Port=[17001-{17000 + count}]"
        places = [(0, f"n{number + 1}") for number in range(count)]
    for program in ("munged", "slurmctld", "slurmd", "srun"):
        _find(program, "install the packages slurm-wlm and munge")
    directory = hosts.home.parent / "slurm"
    directory.mkdir()
    directory.parent.chmod(0o711)  # munged requires a path to its socket that all users can follow
    (directory / "key").touch(0o600)
    (directory / "key").write_bytes(os.urandom(128))
    (directory / "slurm.conf").write_text(SLURM_SETTINGS.format(directory=directory, nodes=nodes))
    (directory / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # v2 would ask systemd for a scope
    launcher = Launcher(
        hosts, "srun -N 2 -n {size} --ntasks-per-node {half}", SLURM_CONF=f"{directory}/slurm.conf"
    )
    with contextlib.ExitStack() as stack:

        def daemon(*command, host=0):
            stack.enter_context(launcher.start(*command, host=host, output=None))

        files = [f"--{name}-file={directory}/{name}" for name in ("key", "pid", "seed")]
        daemon("munged", "--foreground", f"--socket={directory}/munge", *files)
        wait_until((directory / "pid").exists, 30, "munged listens")
        daemon("slurmctld", "-D")
        for host, name in places:
            daemon("slurmd", "-D", "-N", name, host=host)
        wait_until(lambda: launcher.run("sinfo", "-ho", "%t").stdout == "idle\n", 30, "the nodes are idle")
        launcher.daemons = hosts.processes()
        yield launcher


every_engine = pytest.mark.parametrize("engine", [slurm, openmpi, mpich])
