"""``dsm report``: describe this environment for a bug report, without private data.

The report contains no secrets.  `scrub` replaces the names of the user and the host, home directories, and
the addresses of other hosts.
"""

import argparse
import contextlib
import getpass
import hashlib
import os
import platform
import re
import resource
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from dsm.base.settings import settings
from dsm.base.text import plural, seconds
from dsm.base.units import show_bytes
from dsm.cli.doctor.command import examine
from dsm.cli.doctor.machine import read, userfaultfd
from dsm.cli.status import describe_silent
from dsm.cli.version import versions
from dsm.diagnosis.chains import diagnose
from dsm.errors import DSMError
from dsm.inspection import find_clusters
from dsm.system.capacity import find_capacity, processor_count
from dsm.system.secret import MAX_SECRET_BYTES, trim_secret

#: Variables of other libraries that change how numerical programs run.
_FOREIGN_VARIABLES = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "MALLOC_ARENA_MAX",
    "PYTHONMALLOC",
)
_PRIVATE = re.compile("SECRET|TOKEN|PASS|KEY|CREDENTIAL", re.IGNORECASE)
_SYSCTLS = (
    "vm/max_map_count", "vm/overcommit_memory", "vm/overcommit_ratio", "vm/memfd_noexec", "vm/swappiness",
    "vm/unprivileged_userfaultfd", "kernel/yama/ptrace_scope", "kernel/randomize_va_space",
)  # fmt: skip
#: IPv4 addresses except loopback ones.
_ADDRESS = re.compile(r"\b(?!127\.|0\.0\.0\.0)(?:\d{1,3}\.){3}\d{1,3}\b")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument("--output", metavar="FILE", type=Path, help="write the report to this file")


def run(options: argparse.Namespace) -> int:
    """Print or write the report; return the exit status."""
    text = scrub("\n".join(_report())) + "\n"
    if options.output is None:
        print(text, end="")
        return 0
    try:
        Path(os.path.expanduser(options.output)).write_text(text)
    except OSError as error:
        print(f"dsm report: cannot write {options.output}: {error.strerror}", file=sys.stderr)
        return 1
    print(f"written to {options.output}. Check it before you send it")
    return 0


def _report() -> Iterator[str]:
    for title, lines in (
        ("versions", _versions),
        ("machine", _machine),
        ("limits", _limits),
        ("pager and shim", _pager),
        ("variables", _variables),
        ("doctor", _doctor),
        ("clusters of this machine", _clusters),
    ):
        yield f"[{title}]"
        yield from lines()
        yield ""


def _versions() -> Iterator[str]:
    yield from versions()
    yield f"Python compiled by {platform.python_compiler()}"


def _machine() -> Iterator[str]:
    try:
        yield f"distribution {platform.freedesktop_os_release().get('PRETTY_NAME', 'unknown')}"
    except OSError:
        yield "distribution unknown"
    yield f"libc {' '.join(platform.libc_ver()) or 'unknown'}"
    models = re.findall(r"^model name\s*:\s*(.+)$", read("/proc/cpuinfo"), re.MULTILINE)
    usable = processor_count()
    yield f"processors {usable} usable of {os.cpu_count()}: {models[0] if models else platform.machine()}"
    for line in read("/proc/meminfo").splitlines():
        if line.startswith(
            ("MemTotal", "MemAvailable", "SwapTotal", "Shmem:", "CommitLimit", "Committed_AS")
        ):
            yield " ".join(line.split())
    capacity = find_capacity()
    memory = f"{show_bytes(capacity.available())} available of {show_bytes(capacity.total)}"
    yield f"control group {memory if capacity.cgroup else 'without a memory limit'}"


def _limits() -> Iterator[str]:
    for name in _SYSCTLS:
        yield f"{name.replace('/', '.')} {read('/proc/sys/' + name) or '-'}"
    for name in sorted(name for name in dir(resource) if name.startswith("RLIMIT_")):
        soft, hard = resource.getrlimit(getattr(resource, name))
        shown = ("unlimited" if each == resource.RLIM_INFINITY else str(each) for each in (soft, hard))
        yield f"{name} {' '.join(shown)}"
    yield f"shmem_enabled {read('/sys/kernel/mm/transparent_hugepage/shmem_enabled') or '-'}"


def _pager() -> Iterator[str]:
    yield "pager signals"
    yield f"userfaultfd {userfaultfd()}"
    try:
        low, high = settings.address_range
        yield f"addresses {low:#x} to {high:#x}"
    except DSMError as error:
        yield f"addresses: {error}"
    try:
        import dsm._native._shim as shim
        from dsm import _native
    except ImportError as error:
        yield f"shim: {error}"
        return
    path = Path(shim.__file__)
    digest = hashlib.sha256(path.read_bytes()).hexdigest()[:16]
    yield f"shim {path.name}, {path.stat().st_size} bytes, sha256 {digest}"
    compiled = re.search(rb"GCC: \([^)\0]*\) [\d.]+|clang version [\d.]+", path.read_bytes())
    yield f"shim compiled by {compiled[0].decode('ascii', 'replace') if compiled else 'an unknown compiler'}"
    node, worker = _native.node_control_block_bytes(), _native.worker_control_block_bytes()
    yield f"shim control blocks {node} and {worker} bytes"


def _variables() -> Iterator[str]:
    for name, value in sorted(os.environ.items()):
        if name.startswith("DSM_"):
            yield f"{name}={f'(set, {len(value)} characters, not shown)' if _PRIVATE.search(name) else value}"
        elif name in _FOREIGN_VARIABLES:
            yield f"{name}={value}"


def _doctor() -> Iterator[str]:
    for name, finding in examine():
        yield f"{finding.verdict:>4}  {name:<10} {finding.text}"


def _clusters() -> Iterator[str]:
    found = find_clusters()
    for cluster in found.clusters:
        workers = [worker for node in cluster.nodes for worker in node.workers]
        regions = {region.region: region for node in cluster.nodes for region in node.regions}
        size = sum(region.nbytes for region in regions.values())
        oldest = max(node.uptime_s for node in cluster.nodes)
        yield (
            f"a cluster of {plural(len(cluster.nodes) + len(cluster.silent), 'node')} "
            f"(epoch {cluster.epoch}, up {seconds(oldest)}), {plural(len(workers), 'worker')}, "
            f"{plural(len(regions), 'region')} of {show_bytes(size)}, "
            f"{sum(len(node.objects) for node in cluster.nodes)} locks, barriers and atomics"
        )
        yield from (f"  {sentence}" for sentence in diagnose(cluster))
    yield from (describe_silent(silent) for silent in found.silent)
    if not found.clusters and not found.silent:
        yield "none"


# -- privacy ---------------------------------------------------------------------------------------------


def scrub(text: str) -> str:
    """Return `text` without secrets, and with USER, HOST, ADDRESS and ~ in place of private names."""
    for secret in _secrets():
        text = text.replace(secret, "(secret)")
    text = re.sub(r"etcd://[^\s']*\w", "etcd://ADDRESS", text)
    home = os.path.expanduser("~")  # stays "~" if the user has no home directory
    if len(home) > 1:
        text = text.replace(home, "~").replace(str(Path(home)), "~")
    for name, placeholder in ((_user(), "USER"), (socket.getfqdn(), "HOST"), (socket.gethostname(), "HOST")):
        if name and name != "localhost":
            text = re.sub(rf"(?<![\w.-]){re.escape(name)}(?![\w-]|\.\w)", placeholder, text)
    return _ADDRESS.sub("ADDRESS", text)


def _secrets() -> list[str]:
    """Return the secrets in the environment and in the secret file, longest first."""
    found = {value for name, value in os.environ.items() if name.startswith("DSM_") and _PRIVATE.search(name)}
    if path := settings.secret_file:
        with contextlib.suppress(OSError), open(path, "rb") as file:
            found.add(trim_secret(file.read(MAX_SECRET_BYTES)).decode("utf-8", "replace").strip())
    return sorted((secret for secret in found if len(secret) > 3), key=len, reverse=True)


def _user() -> str:
    try:
        return getpass.getuser()
    except OSError, KeyError:
        return ""
