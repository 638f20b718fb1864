"""The table of all ``DSM_`` environment variables.

Each `Variable` in `Settings` is a row.  Command-line flags, `dsm doctor`, the variables that other hosts
receive and the tables in docs/configuration.md all come from these rows.

Reading an attribute, such as ``settings.page_timeout``, parses the variable's current value.  A malformed
variable therefore raises `UsageError` only in the processes that use it.  Hot paths should keep the result.
"""

import contextlib
import os
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Self, overload

from dsm.base import limits, parsers
from dsm.errors import UsageError

#: How far dsm forwards a variable: not at all, over ssh, or also from a client of Dask or Ray to its workers.
HOST, JOB, CLUSTER = range(3)
#: `dsm run` sets this variable, so that its workers leave the summary of a profile to it.
LAUNCHER_PRINTS_PROFILE = "DSM_RUN_PRINTS_PROFILE"
#: The name of the socket of `dsm run`, and the rank (`dsm.system.processes.launcher_socket`).
LAUNCHER_SOCKET = "DSM_RUN_SOCKET"
#: The ends of the largest gap in the range for arrays, if a program that starts a cluster has memory there.
FREE_ADDRESSES = "DSM_FREE_ADDRESSES"
#: Prefixes of the variables that dsm's own processes and tests pass to each other.
_INTERNAL = (LAUNCHER_PRINTS_PROFILE, LAUNCHER_SOCKET, FREE_ADDRESSES, "DSM_TEST_")
_BOUNDED_ADVICE = ". For bounded staleness, pass consistency= and max_staleness= to each array"


def is_notebook() -> bool:
    """Return whether this process is a Jupyter kernel, whose standard error is not a file."""
    return type(sys.stderr).__module__.startswith("ipykernel.")


class Variable[T, D]:
    """A row of the table.  The first sentence of `meaning` is also the help of the `flag`."""

    def __init__(
        self,
        name: str,
        parse: Callable[[Any, str], T],
        default: D,
        meaning: str,
        flag: str = "",
        reach: int = CLUSTER,
    ) -> None:
        self.name = name
        self.parse = parse
        self.default = default
        self.meaning = meaning
        self.flag, _, self.metavar = flag.partition(" ")
        self.reach = reach

    def read(self, environ: Mapping[str, str]) -> T | D:
        """Return the parsed value, or the default if the variable is unset or empty."""
        text = environ.get(self.name, "")
        if not (text if self.parse is parsers.switch else text.strip()):  # a blank must not turn TLS off
            return self.default
        return self.parse(text, f"{self.flag} or {self.name}" if self.metavar else self.name)

    def shown_default(self) -> str:
        """Return the default as a user would type it; empty unless it is a plain value."""
        if isinstance(self.default, bool):
            return "on" if self.default else "off"
        if isinstance(self.default, float):
            return f"{self.default:g}s"
        return str(self.default) if isinstance(self.default, int | str) else ""

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...
    @overload
    def __get__(self, instance: Settings, owner: type) -> T | D: ...
    def __get__(self, instance: Settings | None, owner: type) -> Self | T | D:
        """Return the row for the class, and the value for an instance."""
        return self if instance is None else self.read(instance.environ)


class CheckpointSettings(NamedTuple):
    """Where and how often a job saves checkpoints, and which one it may resume from."""

    directory: str
    every_s: float
    resume: bool
    any_program: bool
    #: Seconds for which all workers may be blocked during an assignment of the step; None: no limit.
    deadlock_s: float | None


class Settings:
    """A typed view of `environ`, or else of this process's environment.  Units are bytes and seconds."""

    # Placement of a process
    node = Variable(
        "DSM_NODE",
        parsers.text,
        "",
        "The node to attach to, such as `@dsm-a0`. By default, dsm finds one.",
        reach=JOB,
    )
    rank = Variable("DSM_RANK", parsers.text, "", "This worker's number. `dsm run` sets it.", reach=JOB)
    size = Variable("DSM_SIZE", parsers.text, "", "The number of workers. `dsm run` sets it.", reach=JOB)
    node_scope = Variable(
        "DSM_NODE_SCOPE",
        parsers.text,
        "",
        "Set by dsm: the Slurm job and step to which the three variables above apply.",
    )
    private = Variable(
        "DSM_PRIVATE",
        parsers.switch,
        False,
        "Start a private cluster, and ignore `DSM_NODE` and the launcher.",
        reach=JOB,
    )
    torchrun = Variable("DSM_TORCHRUN", parsers.switch, False, "Form one cluster from torchrun's ranks.")
    rendezvous = Variable(
        "DSM_RENDEZVOUS",
        parsers.rendezvous_path,
        None,
        "A shared directory where the hosts of a launcher's job meet; by default, `~`. With `launcher`, "
        "they use `sbcast`, PMI or PMIx.",
    )
    join_timeout = Variable(
        "DSM_JOIN_TIMEOUT",
        parsers.join_timeout,
        limits.RENDEZVOUS_TIMEOUT_S,
        "How long `dsm.attach()` waits for all hosts, and `dsm.start` for the workers of Dask or Ray; 0 "
        "means the maximum of one day.",
    )

    # Network and security
    interface = Variable(
        "DSM_INTERFACE",
        parsers.text,
        "",
        "The network between hosts: `ib0`, `en*`, `10.1.0.0/16`, or a comma-separated list in order of "
        "preference. By default, the fastest that reaches the first node.",
    )
    ssh = Variable(
        "DSM_SSH", parsers.text, "ssh", "The command with which `dsm run --hosts` logs in, or `srun`."
    )
    python = Variable("DSM_PYTHON", parsers.text, "", "The Python on the hosts; by default, the same path.")
    server = Variable("DSM_SERVER", parsers.text, "", "The lease server; by default, `127.0.0.1:7412`.")
    lease_token = Variable(
        "DSM_LEASE_TOKEN",
        parsers.text,
        "",
        "The lease for `dsm get`, `set`, `renew` and `release`.",
        reach=HOST,
    )
    secret = Variable("DSM_SECRET", parsers.text, "", "The secret of a cluster or lease server.", reach=HOST)
    secret_file = Variable(
        "DSM_SECRET_FILE", parsers.path, None, "A file with the secret (mode 0600).", reach=HOST
    )
    tls_switch = Variable(
        "DSM_TLS",
        parsers.switch,
        None,
        "With `off`, send plain text between hosts; with `on`, use TLS even within a host. By default, "
        "connections between hosts use TLS.",
        flag="--tls",
        reach=JOB,
    )
    tls_cert = Variable(
        "DSM_TLS_CERT",
        parsers.path,
        None,
        "This host's PEM certificate from your site, which all peers then need too.",
        reach=JOB,
    )
    tls_key = Variable("DSM_TLS_KEY", parsers.path, None, "Its private key, if in another file.", reach=JOB)
    tls_ca = Variable("DSM_TLS_CA", parsers.path, None, "Trusted authorities, if in another file.", reach=JOB)

    # Nodes
    page_timeout = Variable(
        "DSM_PAGE_TIMEOUT",
        parsers.timeout,
        limits.PAGE_TIMEOUT_S,
        "How long a thread waits for a page; 0 means no limit. It then gets `PageTimeoutError`.",
        flag="--page-timeout T",
    )
    memory_limit = Variable(
        "DSM_MEMORY",
        parsers.memory_size,
        None,
        "The memory limit of each node, at least `16M`, or 0 for no limit; by default, a share of the "
        "machine or cgroup.",
        flag="--memory SIZE",
    )
    spill_directory = Variable(
        "DSM_SPILL",
        parsers.directory,
        None,
        "A directory for pages that do not fit in memory.",
        flag="--spill DIR",
    )
    failure_timeout = Variable(
        "DSM_FAILURE_TIMEOUT",
        parsers.failure_timeout,
        limits.FAILURE_TIMEOUT_S,
        "With replicas, the silence after which a node counts as dead: at least 0.5 s, or 0 for no limit.",
    )
    metadata = Variable(
        "DSM_METADATA",
        parsers.metadata,
        "embedded",
        "Where to keep members and names: `embedded` (in node 0) or, to outlive node 0, `etcd` (a private "
        "one) or `etcd://HOST:PORT,...`. Nodes that join default to the cluster's etcd.",
        flag="--metadata STORE",
    )
    huge_pages = Variable("DSM_HUGE_PAGES", parsers.switch, True, "Fill large arrays with huge pages.")
    fast_path = Variable("DSM_FAST_PATH", parsers.switch, True, "Handle common faults and calls in C.")
    hints = Variable("DSM_HINTS", parsers.switch, True, "Print a hint if false sharing slows a job down.")
    log_options = Variable(
        "DSM_LOG",
        parsers.log_options,
        (parsers.LOG_LEVELS["warning"], ""),
        "The log level: `debug`, `info`, `warning` (the default), `error` or `critical`. "
        "`info:/tmp/dsm-{pid}.log` logs to a file.",
    )

    # The first node
    default_replicas = Variable(
        "DSM_REPLICAS",
        parsers.count_of("backups", 0, limits.MAX_REPLICAS),
        None,
        "The number of backups of each page, and so of nodes that a job can lose, from 0 (the default) "
        "to 7. In a worker, it applies to the arrays that the worker creates.",
        flag="--replicas R",
    )
    check_races = Variable(
        "DSM_CHECK_RACES",
        parsers.switch,
        False,
        "Report reads and writes of the same bytes that no synchronization orders.",
        flag="--check-races",
    )
    mesh_nodes = Variable(
        "DSM_MESH_NODES",
        parsers.count_of("nodes", 1, limits.MAX_NODES),
        limits.MESH_NODES,
        "How many nodes connect to each other when they join. Without replicas or etcd, later nodes connect"
        " on first use.",
    )
    lease_bytes = Variable("DSM_LEASE_BYTES", parsers.size, None, "The maximum total size of mapped leases.")
    table_limit = Variable(
        "DSM_TABLE_BYTES",
        parsers.size,
        None,
        "The maximum total size of versioned pages; by default, half of the host's memory.",
    )
    address_low = Variable(
        "DSM_ADDRESS_LOW",
        parsers.address,
        None,
        f"The lowest address for arrays; by default, {limits.ADDRESS_LOW:#x}.",
    )
    address_high = Variable(
        "DSM_ADDRESS_HIGH",
        parsers.address,
        None,
        f"The end of that range; by default, {limits.ADDRESS_HIGH:#x}.",
    )

    # Workers
    consistency = Variable(
        "DSM_CONSISTENCY",
        parsers.one_of(("sequential", "release"), _BOUNDED_ADVICE),
        "sequential",
        "The default for arrays and regions: `sequential` or `release`. Use the same value in all workers. "
        "`dsm.attach(consistency=...)` overrides it.",
        "--consistency MODEL",
    )
    moves_homes = Variable(
        "DSM_SINGLE_WRITER",
        parsers.switch,
        True,
        "If off, the home of a `release` page keeps it and gets every change, even if it does not use it.",
    )
    syscalls = Variable("DSM_SYSCALLS", parsers.switch, True, "Let system calls fetch absent pages.")
    announce = Variable("DSM_ANNOUNCE", parsers.switch, True, "Fetch the pages of a fancy index in bulk.")
    progress = Variable(
        "DSM_PROGRESS",
        parsers.switch,
        None,
        "Show progress in checkpoints, `node.save`, `node.load` and loops; by default, on a terminal or "
        "in a notebook.",
    )
    profile = Variable(
        "DSM_PROFILE",
        parsers.optional_path,
        None,
        "Print where the time went when the job ends, and write a report to this directory.",
        flag="--profile DIR",
    )

    # Checkpoints
    checkpoint = Variable(
        "DSM_CHECKPOINT",
        parsers.path,
        None,
        "Save the shared state in this directory when the program assigns `node.step`.",
        flag="--checkpoint DIR",
        reach=JOB,
    )
    checkpoint_every = Variable(
        "DSM_CHECKPOINT_EVERY",
        parsers.duration,
        600.0,
        "The minimum time between checkpoints; 0 means every step.",
        flag="--every T",
        reach=JOB,
    )
    resume = Variable(
        "DSM_RESUME",
        parsers.resume_switch,
        False,
        "Continue from the last checkpoint, if there is one. `force` accepts that of another program.",
        flag="--resume",
        reach=JOB,
    )
    deadlock_timeout = Variable(
        "DSM_DEADLOCK_TIMEOUT",
        parsers.timeout,
        limits.DEADLOCK_TIMEOUT_S,
        "How long all workers can be blocked before an assignment to `node.step` fails; 0 means no limit.",
    )

    # Defaults for new heaps
    config = Variable("DSM_CONFIG", parsers.path, None, "A TOML file with these defaults under `[heap]`.")
    heap_kind = Variable("DSM_HEAP_KIND", parsers.one_of(limits.HEAP_KINDS), "lazy", "`eager` or `lazy`.")
    heap_eager_manager = Variable(
        "DSM_HEAP_EAGER_MANAGER", parsers.one_of(limits.HEAP_MANAGERS), "pooled", "`pooled` or `direct`."
    )
    heap_lazy_manager = Variable(
        "DSM_HEAP_LAZY_MANAGER", parsers.one_of(limits.HEAP_MANAGERS), "pooled", "`pooled` or `direct`."
    )
    heap_min_system_alloc = Variable(
        "DSM_HEAP_MIN_SYSTEM_ALLOC", parsers.extent_size, 16 << 20, "The smallest size by which a heap grows."
    )
    heap_max_bytes = Variable("DSM_HEAP_MAX_BYTES", parsers.heap_size, 0, "The maximum size, or 0 for none.")
    heap_page_size = Variable(
        "DSM_HEAP_PAGE_SIZE", parsers.page_size, limits.OS_PAGE_BYTES, "The size of a page."
    )
    heap_consistency = Variable(
        "DSM_HEAP_CONSISTENCY",
        parsers.one_of(limits.HEAP_CONSISTENCIES),
        "sequential",
        "`sequential` or `release`.",
    )
    heap_debug = Variable("DSM_HEAP_DEBUG", parsers.switch, False, "Check for misuse of blocks.")

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        self._environ = environ
        self._warned: set[str] = set()

    @property
    def environ(self) -> Mapping[str, str]:
        """The unparsed variables."""
        return os.environ if self._environ is None else self._environ

    @property
    def address_range(self) -> tuple[int, int]:
        """The first address for regions, and the end of their range."""
        high = self.address_high or limits.ADDRESS_HIGH
        low = self.address_low or limits.ADDRESS_LOW
        if low >= high:
            raise UsageError(
                f"the address range {low:#x} to {high:#x} is empty; "
                "unset DSM_ADDRESS_LOW and DSM_ADDRESS_HIGH, or set both"
            )
        return low, high

    @property
    def host_failure_grace(self) -> float:
        """How long to wait after a worker's death, in case its node is failing too."""
        return (self.failure_timeout or limits.FAILURE_TIMEOUT_S) + 1

    @property
    def table_bytes(self) -> int:
        """The maximum total size of all tables of versioned pages."""
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return memory // 2 if self.table_limit is None else self.table_limit

    @property
    def uses_etcd(self) -> bool:
        """True if etcd keeps the metadata, so that the cluster can outlive node 0."""
        return self.metadata != "embedded"

    @property
    def shows_progress(self) -> bool:
        """True if long work shows a progress bar."""
        return os.isatty(2) or is_notebook() if self.progress is None else self.progress

    @property
    def tls_files(self) -> dict[str, str]:
        """The absolute paths of the TLS files that are set, by variable."""
        rows = Settings.tls_cert, Settings.tls_key, Settings.tls_ca
        return {row.name: os.path.abspath(path) for row in rows if (path := row.read(self.environ))}

    @property
    def checkpoints(self) -> CheckpointSettings | None:
        """The settings for checkpoints; None if the job has none."""
        resume = self.resume
        if self.checkpoint:
            path = os.path.realpath(self.checkpoint)
            return CheckpointSettings(
                path, self.checkpoint_every, bool(resume), resume == "force", self.deadlock_timeout
            )
        if resume or self.environ.get(Settings.checkpoint_every.name):
            option = "--resume (DSM_RESUME)" if resume else "--every (DSM_CHECKPOINT_EVERY)"
            raise UsageError(f"{option} needs a directory; add --checkpoint DIR (DSM_CHECKPOINT)")
        return None

    def forwarded(self, reach: int) -> dict[str, str]:
        """Return the variables that travel at least as far as `reach`."""
        return {name: text for name, text in self.environ.items() if _reach_of(name) >= reach}

    def unknown(self) -> dict[str, str]:
        """Return a warning for each ``DSM_`` variable that is not in the table."""
        found = {}
        for name in sorted(self.environ.keys() - VARIABLES.keys()):
            if name.startswith("DSM_") and not name.startswith(_INTERNAL) and self.environ[name]:
                from difflib import get_close_matches  # slow to import, and rarely needed

                (nearest,) = get_close_matches(name.upper(), VARIABLES, n=1, cutoff=0)
                found[name] = f"unknown variable {name}; the nearest known name is {nearest}"
        return found

    def warn_of_unknown(self) -> None:
        """Print the warnings of `unknown` once.  They bypass `warnings`, whose filters could fail the job."""
        for warning in sorted(set(self.unknown().values()) - self._warned):
            self._warned.add(warning)
            with contextlib.suppress(OSError):
                os.write(2, os.fsencode(f"dsm: warning: {warning}\n"))


def _reach_of(name: str) -> int:
    if name in VARIABLES:
        return VARIABLES[name].reach
    if not name.startswith("DSM_") or name.startswith(("DSM_SECRET", LAUNCHER_SOCKET)):
        return HOST
    return JOB if name.startswith(("DSM_TLS", "DSM_CHECKPOINT")) else CLUSTER  # a program's own variable


#: The rows by name.
VARIABLES = {row.name: row for row in vars(Settings).values() if isinstance(row, Variable)}
CHECKPOINT_VARIABLES = ("DSM_CHECKPOINT", "DSM_CHECKPOINT_EVERY", "DSM_RESUME")
#: The settings of this process.
settings = Settings()
