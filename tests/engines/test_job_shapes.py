"""A job finds exactly its own ranks, whatever its shape and launcher."""

import contextlib
import importlib.util
import os
import struct
import sys

import pytest

from helpers.hosts import assert_idle, engines_only
from helpers.launchers import Launcher, mpich, openmpi, slurm

#: Each rank fills its share of an array, and prints its rank, the size, the number of nodes and the sum.
SUM = """
import os, dsm
node = dsm.attach()
data = node.array("data", 1000, "i8")
share = range(1000 * node.rank // node.size, 1000 * (node.rank + 1) // node.size)
data[share.start : share.stop] += share
node.barrier()
os.write(1, f"{node.rank} {node.size} {len(node.nodes)} {data.sum()}\\n".encode())
"""
needs_torch = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="torch is not installed")


def slow(*values):
    return pytest.param(*values, marks=engines_only)


@pytest.fixture(autouse=True)
def _program(hosts):
    (hosts.home / "sum.py").write_text(SUM)


def assert_sums(said, size, nodes):
    assert sorted(said.splitlines()) == sorted(f"{rank} {size} {nodes} 499500" for rank in range(size))


def run(engine, hosts, script, **options):
    with engine(hosts, **options) as launcher:
        said = launcher.output("sh", "-ec", script)
        assert_idle(hosts, launcher.daemons)
    return said


def run_on_each_host(hosts, scripts):
    """Return the joined output and errors of one script for each host."""
    launcher = Launcher(hosts, "")
    with contextlib.ExitStack() as stack:
        jobs = [stack.enter_context(launcher.start("sh", "-c", it, host=n)) for n, it in enumerate(scripts)]
        streams = [job.communicate(timeout=100) for job in jobs]
    assert not any(job.returncode for job in jobs), streams
    return ["".join(each) for each in zip(*streams, strict=True)]


@engines_only
def test_a_step_on_more_hosts_than_one_port_of_srun_serves(hosts):
    assert_sums(run(slurm, hosts, "DSM_JOIN_TIMEOUT=90 srun -N 49 python sum.py", count=49), 49, 49)


@pytest.mark.parametrize("allocation", [slow(""), "salloc -N 2 --exclusive"], ids=["job", "step"])
@pytest.mark.parametrize("channel", ["", slow("launcher")])
def test_the_components_of_a_heterogeneous_job_form_one_cluster(hosts, allocation, channel):
    script = f"DSM_RENDEZVOUS={channel} {allocation} srun -N1 -n1 python sum.py : -N1 -n2 python sum.py"
    assert_sums(run(slurm, hosts, script), 3, 2)


BATCH = "sbatch -Q -o out"


@pytest.mark.parametrize(
    ("outer", "inner", "size"),
    [
        ("srun -N1 -n2 python", f"{BATCH} --wrap 'python sum.py'", 1),
        slow("srun -N2 -n2 python", f"{BATCH} --wrap 'exec python sum.py'", 1),
        slow("srun -N1 -n2 python", f"{BATCH} -N1 -n3 --wrap 'srun python sum.py'", 3),
        slow("salloc -N1 -n3 srun -n2 python", "srun --overlap -n3 python sum.py >out", 3),
        slow("mpirun --allow-run-as-root --oversubscribe -n 2 python", f"{BATCH} --wrap 'python sum.py'", 1),
        slow("dsm run -n 2", f"{BATCH} --wrap 'python sum.py'", 1),
    ],
    ids=["batch", "two-hosts", "step-in-batch", "step", "mpirun", "dsm-run"],
)
def test_a_job_does_not_take_the_rank_that_submitted_it(hosts, outer, inner, size):
    os.mkfifo(hosts.home / "out")  # reading it keeps the outer rank attached until the inner job has ended
    script = f"{inner} & grep '^[0-9]' out >sums; wait"
    (hosts.home / "submit.py").write_text(f"import dsm, os; dsm.attach().rank or os.system({script!r})")
    assert_sums(run(slurm, hosts, f"{outer} submit.py >&2; cat sums"), size, 1)


@pytest.mark.parametrize(("names", "nodes"), [slow("alpha", 1), ("alpha,beta", 2)])
def test_mpiexec_with_a_pmi_port(hosts, names, nodes):
    assert_sums(run(mpich, hosts, f"mpiexec.hydra -pmi-port -hosts {names} -n 3 python sum.py"), 3, nodes)


@engines_only
@pytest.mark.skipif(not importlib.util.find_spec("mpi4py"), reason="mpi4py is not installed")
@pytest.mark.parametrize("modules", ["sum, mpi4py.MPI", "mpi4py.MPI, sum"])
def test_mpi_still_works_with_a_pmi_port(hosts, modules):
    script = f"""
        export MPI4PY_LIBMPI={sys.prefix}/mpich/lib/libmpi.so.12 UCX_TLS=tcp,self
        mpiexec.hydra -pmi-port -hosts alpha:2,beta:2 python -c '
import {modules}; assert mpi4py.MPI.COMM_WORLD.allreduce(1) == 4'
    """
    assert_sums(run(mpich, hosts, script), 4, 2)


PALS = "PALS_APID=7 PALS_RANKID=$rank PALS_NODEID=$host"
IMITATIONS = {
    "PALS": f"{PALS} PMI_RANK=$rank PMI_SIZE=3 PMI_LOCAL_SIZE=$#",
    "PALS-PMIx": f"{PALS} PALS_APINFO=apinfo",
    "torchrun": "DSM_TORCHRUN=1 RANK=$rank GROUP_RANK=$host WORLD_SIZE=3 LOCAL_WORLD_SIZE=$# "
    "TORCHELASTIC_RUN_ID=none MASTER_ADDR=alpha MASTER_PORT=1",
}


@pytest.mark.parametrize("name", IMITATIONS)
@pytest.mark.parametrize("ranks", [slow(["0 1 2"]), ["0 1", "2"]], ids=["one-host", "two-hosts"])
def test_a_shell_that_imitates_the_daemon_of_a_launcher(hosts, name, ranks):
    header = struct.pack("iN" + "NNi" * 3, 1, 0, *[0] * 6, 12, 136, 3).ljust(136, b"\0")
    table = [struct.pack("3i", 0, 0, host) for host, each in enumerate(ranks) for _ in each.split()]
    (hosts.home / "apinfo").write_bytes(header + b"".join(table))
    start = f"for rank; do {IMITATIONS[name]} timeout 60 python sum.py & done; wait"
    said, errors = run_on_each_host(hosts, [f"host={n}; set {it}; {start}" for n, it in enumerate(ranks)])
    assert not errors
    assert_sums(said, 3, len(ranks))


@engines_only
@needs_torch
def test_torchrun_on_two_hosts(hosts):
    start = "DSM_TORCHRUN=1 torchrun --nnodes 2 --nproc-per-node 2 --master-addr alpha --node-rank"
    assert_sums(run_on_each_host(hosts, [f"{start} {host} sum.py" for host in range(2)])[0], 4, 2)


@engines_only
@needs_torch
def test_a_restart_of_torchrun_gets_a_new_cluster(hosts):
    script = """DSM_TORCHRUN=1 torchrun --nproc-per-node 2 --max-restarts 1 --no-python \
        sh -c 'said=$(python sum.py) && [ $TORCHELASTIC_RESTART_COUNT = 1 ] && echo $said'"""
    assert_sums(run_on_each_host(hosts, [script])[0], 2, 1)


@engines_only
@needs_torch
def test_the_ranks_of_torchrun_do_not_share_the_rank_of_a_slurm_task(hosts):
    said = run(slurm, hosts, "srun -N 2 torchrun --nproc-per-node 2 sum.py 2>&1")
    assert said.count("0 1 1 499500") == said.count("set DSM_TORCHRUN=1") == 4


#: Like Apptainer without set-uid, this hides the variables of each rank from the others.
CONTAINER = f"unshare --map-user=1000 --mount {sys.executable}"
RANK = (
    "int(os.environ.get('OMPI_COMM_WORLD_RANK') or os.environ.get('PMI_RANK') or os.environ['SLURM_PROCID'])"
)
CYCLIC = [
    (openmpi, "mpirun --host alpha:2,beta:2 --map-by node --bind-to none"),
    slow(mpich, "mpiexec.hydra -hosts alpha,beta -n 4"),
    slow(slurm, "srun -N 2 -n 4 --distribution cyclic"),
]


@pytest.mark.parametrize(("engine", "start"), CYCLIC)
def test_ranks_in_user_namespaces_meet_if_rank_0_is_late(hosts, engine, start):
    (hosts.home / "late.py").write_text(f"""
import os, time
from dsm.system.processes import proc
while {RANK} == 0 and not proc.manager_sockets():  # until another rank has bound the node's address
    time.sleep(0.01)
{SUM}""")
    assert_sums(run(engine, hosts, f"DSM_JOIN_TIMEOUT=20 {start} {CONTAINER} late.py"), 4, 2)


@pytest.mark.parametrize(("engine", "start"), CYCLIC)
def test_a_rank_in_a_user_namespace_that_never_attaches_breaks_the_barrier(hosts, engine, start):
    (hosts.home / "absent.py").write_text(f"""
import dsm, os, time
if {RANK} == 3:
    time.sleep(7)  # its node first counts the ranks after 5 s
else:
    try:
        dsm.attach().barrier()
    except dsm.BrokenBarrierError:
        os.write(1, b"broken\\n")
""")
    assert run(engine, hosts, f"{start} {CONTAINER} absent.py") == "broken\n" * 3


def test_slurm_keeps_the_node_for_a_late_rank_in_a_user_namespace(hosts):
    (hosts.home / "late.py").write_text(f"""
import dsm, os, time
if {RANK} < 2:
    dsm.attach().atomic("count").fetch_add(1)
    os.mkdir("counted%d" % {RANK})
else:
    while not (os.path.exists("counted0") and os.path.exists("counted1")):
        time.sleep(0.05)
    time.sleep(3)  # a node that did not wait for this rank would end meanwhile
    os.write(1, b"%d\\n" % dsm.attach().atomic("count").load())
""")
    said = run(slurm, hosts, f"srun -N 2 -n 4 --distribution cyclic {CONTAINER} late.py")
    assert said == "2\n2\n"
