"""``dsm doctor``: check this machine and its settings, and suggest a command to fix each problem.

This module checks the user's settings, and `dsm.cli.doctor.machine` checks the machine.  One check, the
*trial*, starts a private node and triggers a page fault.
"""

import argparse
import errno
import json
import os
import re
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from dsm import inspection
from dsm.base import limits
from dsm.base.settings import VARIABLES, Settings, settings
from dsm.base.units import show_bytes
from dsm.cli.doctor import internals, machine
from dsm.cli.doctor.machine import BAD, NOTE, OK, Finding
from dsm.errors import DSMError, UsageError
from dsm.system.capacity import find_capacity
from dsm.system.etcd.client import EtcdClient
from dsm.system.files.spill import check_directory
from dsm.system.secret import load_secret
from dsm.system.tls.policy import NodePolicy

#: The variables that have a check of their own, by the name of the check.
_CHECKED = {
    "log": Settings.log_options.name,
    "timeout": Settings.page_timeout.name,
    "leases": Settings.lease_bytes.name,
    "metadata": Settings.metadata.name,
    "limit": Settings.memory_limit.name,
    "spill": Settings.spill_directory.name,
}
#: The trial ignores these variables, because other checks report invalid values.
_SETTINGS = ("DSM_NODE", "DSM_PRIVATE", *_CHECKED.values())


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument(
        "--listen", metavar="HOST:PORT", help="also check whether `dsm node` could listen here"
    )
    parser.add_argument("--engines", action="store_true", help="also check Dask and Ray, which takes seconds")
    parser.add_argument("--json", action="store_true", help="print one line of JSON")


def run(options: argparse.Namespace) -> int:
    """Print all findings; return 1 if dsm does not work on this machine."""
    usable = True
    found = []
    for name, finding in examine(options.listen, options.engines):
        usable = usable and finding.verdict != BAD
        if options.json:
            found.append(
                {"check": name, "verdict": finding.verdict, "text": finding.text, "mend": finding.fix}
            )
            continue
        print(f"{finding.verdict:>4}  {name:<10} {finding.text}")
        if finding.fix:
            print(f"{'':17}fix: {finding.fix}")
    if options.json:
        print(json.dumps({"usable": usable, "findings": found}))
    return 0 if usable else 1


def examine(listen: str | None = None, engines: bool = False) -> Iterator[tuple[str, Finding]]:
    """Yield the findings of all checks, each with the name of its check.

    Parameters
    ----------
    listen
        An address, ``HOST:PORT``, that a node should be able to listen on.
    engines
        Whether to import and check Dask and Ray.
    """
    checks: dict[str, Callable[[], Iterator[Finding]]] = {
        "kernel": machine.kernel,
        "processors": machine.processors,
        "pager": machine.pager,
        "compiler": machine.compiler,
        "internals": internals.check,
        "clock": machine.clock,
        "maps": machine.memory_maps,
        "files": machine.files,
        "addresses": machine.addresses,
        "memory": machine.memory,
        "limit": memory_limit,
        "spill": spill,
        "ports": lambda: ports(listen),
        "secret": secret,
        "tls": tls,
        "log": log,
        "timeout": page_timeout,
        "leases": lease_bytes,
        "metadata": metadata,
        "variables": variables,
        "node": node,
        "trial": _trial,
    }
    if engines:
        checks["engines"] = internals.check_engines
    failed: set[str] = set()
    for name, check in checks.items():
        if name == "trial" and "pager" in failed:  # its first write might never complete
            continue
        for finding in findings(name, check):
            if finding.verdict == BAD:
                failed.add(name)
            yield name, finding


def findings(name: str, check: Callable[[], Iterator[Finding]]) -> Iterator[Finding]:
    """Run one check.  An error becomes its last finding."""
    try:
        yield from check()
    except DSMError as error:
        fix = f"unset {_CHECKED[name]}" if name in _CHECKED else command_in(str(error))
        yield Finding(BAD, str(error), fix)


def command_in(message: str) -> str:
    """Return the last backquoted command in an error message, or "" if there is none."""
    found: list[str] = re.findall(r"`([^`]+)`", message)
    return found[-1] if found else ""


# -- settings --------------------------------------------------------------------------------------------


def variables() -> Iterator[Finding]:
    """Report unknown variables, and malformed ones that have no check of their own."""
    problems = settings.unknown()
    for name in VARIABLES.keys() - _CHECKED.values():
        try:
            VARIABLES[name].read(os.environ)
        except UsageError as error:
            problems[name] = str(error)
    for name, text in sorted(problems.items()):
        yield Finding(NOTE, text, f"unset {name}")


def log() -> Iterator[Finding]:
    """Check DSM_LOG."""
    _, path = settings.log_options
    directory = Path(path).parent
    if path and not os.access(directory, os.W_OK | os.X_OK):
        yield Finding(BAD, f"DSM_LOG: cannot write in {directory}", f"mkdir -p {directory}")
        return
    yield Finding(OK, f"DSM_LOG is {os.environ.get('DSM_LOG') or 'not set: warnings go to standard error'}")


def page_timeout() -> Iterator[Finding]:
    """Check DSM_PAGE_TIMEOUT."""
    limit = settings.page_timeout
    end = "has no time limit" if limit is None else f"raises PageTimeoutError after {limit:g} s"
    yield Finding(OK, f"a thread that waits for a page {end} (DSM_PAGE_TIMEOUT)")


def memory_limit() -> Iterator[Finding]:
    """Check DSM_MEMORY."""
    limit = settings.memory_limit
    safe = find_capacity().share(1, 1)
    if limit is None:
        yield Finding(OK, f"a node may use {show_bytes(safe)}; several nodes here divide that (DSM_MEMORY)")
    elif 0 < limit <= safe:
        yield Finding(OK, f"each node may use {show_bytes(limit)} (DSM_MEMORY)")
    else:
        text = f"DSM_MEMORY lets a node use more than {show_bytes(safe)}, so the kernel may kill it"
        yield Finding(NOTE, text, "unset DSM_MEMORY")


def spill() -> Iterator[Finding]:
    """Check DSM_SPILL."""
    if directory := settings.spill_directory:
        check_directory(directory)
    if directory is None:
        yield Finding(OK, "DSM_SPILL is not set: arrays must fit in the memory of all nodes together")
    else:
        free = show_bytes(shutil.disk_usage(directory).free)
        yield Finding(OK, f"pages that do not fit in memory go to a disk with {free} free (DSM_SPILL)")


def lease_bytes() -> Iterator[Finding]:
    """Check DSM_LEASE_BYTES."""
    limit = settings.lease_bytes
    size = "without a limit" if limit is None else f"up to {show_bytes(limit)} in total"
    yield Finding(OK, f"mapped leases of a cluster: {size} (DSM_LEASE_BYTES of its first node)")


def metadata() -> Iterator[Finding]:
    """Check DSM_METADATA, and that the etcd that it asks for is installed or answers."""
    store = settings.metadata
    if "://" in store:
        with closing(EtcdClient(store)) as client:
            client.check()
        yield Finding(OK, f"etcd answers at {store} (DSM_METADATA)")
    elif shutil.which("etcd"):
        yield Finding(OK, "etcd is installed; with --metadata etcd, a job can outlive node 0")
    elif store == "etcd":
        yield Finding(BAD, "DSM_METADATA is etcd, but etcd is not installed", "apt-get install etcd-server")
    else:
        yield Finding(OK, "etcd is not installed; only --metadata etcd needs it")


def tls() -> Iterator[Finding]:
    """Check DSM_TLS, and that a node could use the certificate."""
    policy = NodePolicy(os.environ)
    if policy.is_off:
        yield Finding(NOTE, "TLS is off, so the traffic between hosts is plain text", "unset DSM_TLS")
        return
    _ = policy.identity
    where = "on all links" if policy.is_everywhere else "between hosts"
    yield Finding(OK, f"TLS is on {where}, with {policy.files.get('DSM_TLS_CERT', 'new certificates')}")


def secret() -> Iterator[Finding]:
    """Check that the cluster secret, if one is set, can be loaded."""
    if not os.environ.get("DSM_SECRET_FILE") and not os.environ.get("DSM_SECRET"):
        yield Finding(OK, "no secret is set (DSM_SECRET_FILE); only `dsm node` needs one")
        return
    load_secret(os.environ)
    if os.environ.get("DSM_SECRET"):
        yield Finding(
            NOTE,
            "the secret is in DSM_SECRET, which every program started from this shell inherits; a file is "
            "safer (DSM_SECRET_FILE=~/.dsm-secret)",
            "(umask 077; echo $DSM_SECRET > ~/.dsm-secret); unset DSM_SECRET",
        )
    else:
        yield Finding(OK, "only this user can read the secret file")


def node() -> Iterator[Finding]:
    """Check that the manager named by DSM_NODE answers, and show its cluster's memory use."""
    name = settings.node
    if not name:
        return
    try:
        answer = inspection.ask_status(inspection.socket_name(name))
    except (OSError, DSMError) as error:
        reason = inspection.failure_reason(error)
        yield Finding(NOTE, f"DSM_NODE is {name}, but no manager answers there: {reason}", "unset DSM_NODE")
        return
    if isinstance(answer, inspection.SilentManager):
        fix = f"kill -CONT {answer.pid}" if answer.state == "T" else ""
        yield Finding(NOTE, f"the manager of DSM_NODE does not answer: {answer.reason}", fix)
    else:
        uses = ", ".join(
            f"node {it.node} uses {show_bytes(it.memory.used)}"
            + (f" of {show_bytes(it.memory.limit)}" if it.memory.limit else "")
            for it in answer.nodes
        )
        yield Finding(OK, f"the manager of DSM_NODE answers ({len(answer.nodes)} nodes): {uses}")


def ports(listen: str | None) -> Iterator[Finding]:
    """Check that a node can listen on loopback, which `dsm run --nodes` needs, and on `listen`."""
    yield _listenable("127.0.0.1", 0, "the loopback address")
    if listen is None:
        return
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        yield Finding(BAD, f"--listen {listen} is not HOST:PORT")
        return
    yield _listenable(host.strip("[]"), int(port), listen)


def _listenable(host: str, port: int, name: str) -> Finding:
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(address)
            listener.listen(1)
    except socket.gaierror as error:
        return Finding(BAD, f"cannot resolve {host}: {error.strerror}", f"getent hosts {host}")
    except OSError as error:
        fix = {
            errno.EADDRINUSE: f"ss -ltnp 'sport = :{port}'   # shows the process; or use another port",
            errno.EADDRNOTAVAIL: "ip -brief address   # shows the addresses of this host",
            errno.EACCES: "sudo sysctl -w net.ipv4.ip_unprivileged_port_start=0   # or use a port above 1023",
        }.get(error.errno or 0, "")
        if port == 0:
            fix = "sudo ip link set lo up"
        return Finding(BAD, f"cannot listen on {name}: {error.strerror}", fix)
    return Finding(OK, f"nodes can listen on {name}")


# -- trial -----------------------------------------------------------------------------------------------


def _trial() -> Iterator[Finding]:
    """Start a private node, trigger a page fault, and pass an absent page to a system call."""
    kept = {name: os.environ.pop(name, None) for name in _SETTINGS}
    os.environ["DSM_PRIVATE"] = "1"
    try:
        import dsm

        with dsm.attach() as node:
            array = node.array(None, 3 * limits.OS_PAGE_BYTES, "u1", fill=7)
            array[limits.OS_PAGE_BYTES] = 1
            total = int(array.sum())
            yield _system_call(node.array(None, limits.OS_PAGE_BYTES, "u1", fill=7))
    except (DSMError, OSError, ImportError) as error:
        text = f"a private node does not work: {type(error).__name__}: {error}"
        yield Finding(BAD, text, command_in(str(error)))
        return
    finally:
        for name in _SETTINGS:
            os.environ.pop(name, None)
        os.environ.update({name: value for name, value in kept.items() if value is not None})
    expected = 7 * (3 * limits.OS_PAGE_BYTES) - 6
    if total == expected:
        yield Finding(OK, "a private node starts and serves pages")
    else:
        yield Finding(BAD, f"a private node returned wrong data: the sum is {total}, not {expected}")


def _system_call(array: Any) -> Finding:
    from dsm.worker.runtime.system_calls import obstacle

    with open(os.memfd_create("dsm-doctor"), "wb", buffering=0) as file:
        try:
            file.write(array)
        except OSError as error:
            reason = obstacle() or error.strerror
            text = f"system calls cannot fetch absent pages: {reason}. Use node.pin() for file and socket I/O"
            return Finding(NOTE, text, "" if settings.syscalls else "unset DSM_SYSCALLS")
    return Finding(
        OK, "system calls fetch absent pages; sudo does not work in a worker's children (DSM_SYSCALLS is on)"
    )
