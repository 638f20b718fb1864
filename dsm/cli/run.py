"""The ``dsm run`` command.  This module parses its options; `dsm.launch.job` runs the program."""

import argparse
import os
import sys
from collections.abc import Sequence

from dsm.base import limits, parsers
from dsm.base.settings import LAUNCHER_PRINTS_PROFILE, Settings, settings
from dsm.cli.arguments import CommandParser, duration
from dsm.cli.flags import (
    ARRAY_FLAGS,
    CHECKPOINT_FLAGS,
    NODE_FLAGS,
    PROFILE_FLAGS,
    add_flags,
    apply_node_flags,
    export_flags,
)
from dsm.errors import UsageError
from dsm.launch import job
from dsm.launch.hosts import ssh
from dsm.launch.hosts.host_list import parse_hosts, read_hostfile
from dsm.profiling.directory import prepare_directory
from dsm.system import log
from dsm.system.processes.interpreter import job_hash_seed
from dsm.system.secret import read_secret

_EPILOG = """\
examples:
  dsm run -n 4 program.py input.dat
  dsm run --hosts alpha:4,beta:4 --consistency release program.py
  dsm run -n 8 --nodes 2 -m package.module --its-option
  dsm run -n 4 --timeout 60 --on-failure continue program.py

Every worker runs the program, with DSM_NODE, DSM_RANK and DSM_SIZE set in its environment.  Ranks are
assigned to nodes in order, starting with the first node.  Unless you set them yourself, OMP_NUM_THREADS is
the number of processors (at most the CPU quota) divided by the number of workers, and PYTHONUNBUFFERED is 1.
Only rank 0 can read standard input, but breakpoint() works on any rank.

The exit status is 0 if all workers succeed.  Otherwise it is that of the first worker that failed (128 + N if
signal N killed it), 124 after --timeout, or 130 after Ctrl-C.  Ctrl-C interrupts all workers; pressing it
again kills them.  With replicas, the job continues when a node dies, and exits with 75 if the other workers
succeed.  If --check-races finds a race in a job that otherwise succeeds, the status is 66.
"""
_ON_FAILURE = ("stop", "continue")
_PREFIXES = ("auto", "always", "never")


def _prefix(text: str) -> str:
    if parsers.is_switch_word(text):
        return "always" if parsers.is_on(text) else "never"
    return parsers.spelled(text, _PREFIXES)


def _parser() -> CommandParser:
    parser = CommandParser(
        prog="dsm run",
        usage="dsm run [-n N] [--hosts LIST | --hostfile F | --nodes M] [options] "
        "(script.py | -m module) [args ...]",
        description="Run a Python program with N workers that share memory, on this machine or over ssh.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "-n",
        "--workers",
        "--ranks",
        dest="ranks",
        type=int,
        metavar="N",
        help="number of workers (default: 1)",
    )
    place = parser.add_mutually_exclusive_group()
    place.add_argument(
        "--hosts", metavar="LIST", help="run over ssh on these hosts: [USER@]HOST[:WORKERS],..."
    )
    place.add_argument("--hostfile", metavar="F", help="read the hosts from F, as MPI or PBS writes them")
    place.add_argument(
        "--nodes", type=int, default=1, metavar="M", help="number of nodes on this machine (default: 1)"
    )
    parser.add_argument(
        "-x",
        "--export",
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="set this variable on every host; can be repeated",
    )
    parser.add_argument(
        "--timeout", type=duration, metavar="T", help="stop everything after T (90, 1h30m) and exit with 124"
    )
    add_flags(parser, ARRAY_FLAGS + PROFILE_FLAGS + NODE_FLAGS + CHECKPOINT_FLAGS)
    parser.add_argument(
        "--secret-file",
        metavar="F",
        help="use the secret in F, which is created if missing; `dsm dashboard` needs it to administer",
    )
    parser.add_argument(
        "--on-failure",
        type=lambda text: parsers.spelled(text, _ON_FAILURE),
        choices=_ON_FAILURE,
        default="stop",
        help="when a worker fails, stop the others within 2 s (default) or let them continue",
    )
    parser.add_argument(
        "--prefix",
        type=_prefix,
        choices=_PREFIXES,
        default="auto",
        help="print the rank before each line of output (auto: on a terminal)",
    )
    parser.add_argument("--starter-fd", type=int, help=argparse.SUPPRESS)  # dsm.launch.starter
    parser.add_argument("-m", dest="module", action="store_true", help="run a module instead of a file")
    parser.add_argument("program", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


def _place_ranks(counts: dict[str, int | None], size: int | None, source: str) -> dict[str, range]:
    """Return the ranks of each host.  Hosts without a number share the rest of `size`."""
    fixed = sum(count or 0 for count in counts.values())
    flexible = sum(count is None for count in counts.values())
    rest = flexible if size is None else size - fixed
    if rest < flexible or (rest and not flexible):
        raise UsageError(f"-n is {size}, but {source} asks for {fixed + flexible} workers. Change or omit -n")
    shares = iter(job.deal_ranks(rest, flexible or 1))
    hosts, first = {}, 0
    for name, given in counts.items():
        count = len(next(shares)) if given is None else given
        if not 1 <= count <= limits.MAX_WORKERS_PER_NODE:
            raise UsageError(
                f"cannot run {count} workers on {name}: pass a number from 1 to "
                f"{limits.MAX_WORKERS_PER_NODE}. To choose ssh's port, use DSM_SSH"
            )
        hosts[name] = range(first, first + count)
        first += count
    return hosts


def _export(text: str) -> str:
    """Apply one --export to this process; return the variable's name."""
    name, has_value, value = text.partition("=")
    if name and has_value:
        os.environ[name] = value
    elif name not in os.environ:
        raise UsageError(f"cannot export {name!r}: it is not set. Write -x NAME=VALUE")
    return name


def _apply_hosts(options: argparse.Namespace) -> None:
    if options.hostfile is not None:
        source, text = options.hostfile, read_hostfile(options.hostfile)
    elif options.hosts is not None:
        source, text = "--hosts", options.hosts
    else:
        options.ranks = 1 if options.ranks is None else options.ranks
        return
    counts = parse_hosts(text, source)
    if options.starter_fd is not None:  # rank 0 is already running here
        own = next(filter(ssh.is_local, counts), "localhost")
        counts = {own: counts.get(own, 1)} | counts
    options.hosts = _place_ranks(counts, options.ranks, source)
    options.nodes, options.ranks = len(options.hosts), sum(map(len, options.hosts.values()))
    ssh.remote_shell()  # refuse a malformed command before anything starts
    if options.nodes > 1 and parsers.metadata(options.metadata or settings.metadata, "") == "etcd":
        raise UsageError(
            "cannot use a private etcd with --hosts: other hosts cannot reach it. "
            "Pass --metadata etcd://HOST:PORT"
        )


def _check(options: argparse.Namespace) -> None:
    most = options.nodes * limits.MAX_WORKERS_PER_NODE
    if not 1 <= options.nodes <= limits.MAX_NODES:
        raise UsageError(f"--nodes is {options.nodes}: pass a number from 1 to {limits.MAX_NODES}")
    if not 1 <= options.ranks <= most:
        raise UsageError(
            f"-n is {options.ranks}: pass a number from 1 to {most} ({limits.MAX_WORKERS_PER_NODE} workers "
            f"on each of {options.nodes} nodes)"
        )
    if options.ranks < options.nodes:
        raise UsageError(
            f"-n is {options.ranks}, which is too few workers for {options.nodes} nodes: each node needs "
            "one. Use a larger -n or fewer --nodes"
        )
    if options.timeout is not None and not 0 < options.timeout < float("inf"):
        raise UsageError(f"--timeout is {options.timeout}: pass a positive number of seconds")
    apply_node_flags(options, is_local=not options.hosts)
    _check_replicas(options)
    if not options.program and options.profile:
        raise UsageError(
            f"no program: --profile took {options.profile} as its directory. Pass a directory first"
        )
    if not options.program:
        raise UsageError("no program: pass a script, or -m and a module")
    if not options.module:
        script = options.program[0]
        if not os.path.exists(script):
            raise UsageError(f"cannot find the program {script} in {os.getcwd()}")
        if os.path.isdir(script) and not os.path.exists(os.path.join(script, "__main__.py")):
            raise UsageError(f"cannot run the directory {script}: it has no __main__.py")
    _check_node()


def _check_replicas(options: argparse.Namespace) -> None:
    source = "DSM_REPLICAS" if options.replicas is None else "--replicas"
    options.replicas = settings.default_replicas or 0
    if options.hosts and options.replicas >= options.nodes:
        raise UsageError(
            f"{source} is {options.replicas}, but each backup needs another host. "
            f"List {options.replicas + 1} or more hosts"
        )
    if options.replicas and options.nodes > limits.MAX_REPLICATED_NODES:
        raise UsageError(
            f"{source} is {options.replicas}, but the job has {options.nodes} nodes: the limit with "
            f"replicas is {limits.MAX_REPLICATED_NODES} nodes. Use fewer nodes, or checkpoints instead"
        )
    if options.replicas >= options.nodes:
        raise UsageError(
            f"{source} is {options.replicas}, but --nodes is {options.nodes}: each backup needs another "
            f"node. Use --nodes {options.replicas + 1} or more, or fewer replicas"
        )


def _check_node() -> None:
    """Report an error if the user has set DSM_NODE, because `dsm run` would ignore it.

    A program that is attached to a node also has DSM_NODE in its environment, and it is allowed to start
    `dsm run`.  In that case, either a launcher has set DSM_RANK, or the value of DSM_NODE is marked as
    private.
    """
    node = settings.node
    if node.startswith("@") and "DSM_RANK" not in os.environ:
        raise UsageError(
            f"DSM_NODE is set to {node}, but `dsm run` starts its own nodes and cannot use that one. To "
            "use it, start the program with `python`. To start new nodes, `unset DSM_NODE` first"
        )


def _apply_checkpoints(options: argparse.Namespace) -> None:
    """Pass the options on to the workers, and report an unusable directory before any of them starts."""
    if options.checkpoint is not None and not options.checkpoint.strip():
        raise UsageError("--checkpoint is empty: pass a directory")
    options.every = options.every or None
    if options.resume == "on" and os.environ.get("DSM_RESUME", "").strip().lower() == "force":
        options.resume = None
    export_flags(options, CHECKPOINT_FLAGS)
    if checkpoints := settings.checkpoints:
        from dsm.system.files.checkpoint_directory import (
            CheckpointDirectory,  # other jobs start faster without it
        )

        os.environ["DSM_CHECKPOINT"] = checkpoints.directory
        directory = CheckpointDirectory(checkpoints.directory)
        try:
            directory.open(checkpoints.resume)
        finally:
            directory.unlock()


def _apply_consistency(options: argparse.Namespace) -> None:
    if options.consistency is not None:
        Settings.consistency.parse(options.consistency, "--consistency")
    export_flags(options, ARRAY_FLAGS)


def _apply_profile(options: argparse.Namespace) -> None:
    if options.profile is not None and not options.profile.strip():
        raise UsageError("--profile is empty: pass a directory")
    if directory := os.path.expanduser(options.profile) if options.profile else settings.profile:
        os.environ.update({"DSM_PROFILE": prepare_directory(directory), LAUNCHER_PRINTS_PROFILE: "1"})


def _read_secret(path: str) -> str:
    secret = read_secret(path, create=True)
    if b"\0" in secret:
        raise UsageError(f"the secret in {path} is not text. Pass the name of a new file to create one")
    return os.fsdecode(secret)


def main(arguments: Sequence[str]) -> int:
    """Run ``dsm run``; return its exit status."""
    parser = _parser()
    options = parser.parse(arguments)
    if options.program[:1] == ["--"]:
        del options.program[0]
    try:
        exported = [_export(text) for text in options.export]
        _apply_hosts(options)
        _check(options)
        log.configure(os.environ)
        _apply_consistency(options)
        _apply_checkpoints(options)
        _apply_profile(options)
        os.environ["PYTHONHASHSEED"] = job_hash_seed()
        secret = _read_secret(options.secret_file) if options.secret_file else None
    except UsageError as error:
        parser.error(str(error))
    log.identify("run")
    flags = ["-P"] * (options.starter_fd is not None) + ["-m"] * options.module
    return job.run(
        job.JobOptions(
            command=[sys.executable, *flags, *options.program],
            ranks=options.ranks,
            nodes=options.nodes,
            replicas=options.replicas,
            timeout_s=options.timeout,
            on_failure=options.on_failure,
            prefix=options.prefix,
            secret=secret,
            hosts=options.hosts,
            exported=exported,
            checks_races=settings.check_races,
            starter_fd=options.starter_fd,
        )
    )
