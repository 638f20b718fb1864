"""Settings that managers, launchers and workers read from environment variables.

===================================  =====================================================================
``DSM_ADDRESS_LOW``, ``…_HIGH``      range of addresses for regions, in hexadecimal; set on the first node
``DSM_LEASE_BYTES``                  maximum total size of all mapped leases; set on the first node
``DSM_TABLE_BYTES``                  maximum total size of all versioned pages; set on the first node
``DSM_MEMORY``                       memory limit of each node; 0: no limit
``DSM_SPILL``                        directory for pages that do not fit in memory
``DSM_PAGE_TIMEOUT``                 how many seconds a thread waits for a page; 0: no limit
``DSM_JOIN_TIMEOUT``                 how many seconds a rank waits for the other hosts of its job
``DSM_TORCHRUN``                     on or off: whether the ranks of torchrun form one cluster
``DSM_REPLICAS``                     default number of backups of each page
``DSM_FAST_PATH``                    on or off: whether C code handles common faults and calls
``DSM_FAILURE_TIMEOUT``              with replicas: seconds of silence after which a node counts as dead
``DSM_METADATA``                     embedded, etcd (a private one) or etcd://host:port,…
``DSM_MESH_NODES``                   how many nodes connect to each other on joining; set on the first node
``DSM_SYSCALLS``                     on or off: whether system calls fetch absent pages
``DSM_ANNOUNCE``                     on or off: whether a fancy index moves its pages or rows in bulk
``DSM_DIRECT_COPY``                  on or off: whether nodes on one host copy pages without TCP
``DSM_HUGE_PAGES``                   on or off: whether scans that fill large arrays get huge pages
``DSM_SINGLE_WRITER``                on or off: whether `release` arrays start with a single writer
``DSM_CHECKPOINT``, ``…_EVERY``      directory for checkpoints, and the time between them
``DSM_RESUME``                       on, off or force: whether to continue from the last checkpoint
``DSM_DEADLOCK_TIMEOUT``             seconds until a deadlocked assignment of the step fails; 0: no limit
``DSM_TLS``                          on or off: whether to encrypt the traffic between nodes
``DSM_TLS_CERT``, ``…KEY``, ``…CA``  the site's certificate, private key and authorities
``DSM_HINTS``                        on or off: whether a job that is slow because of sharing logs a hint
``DSM_LOG``                          log level, or level:file
===================================  =====================================================================

Variables that connect a process to its node, such as DSM_NODE and DSM_SECRET, are read where they are used.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from typing import NamedTuple

from dsm.base.limits import (
    ADDRESS_ALIGNMENT,
    ADDRESS_HIGH,
    ADDRESS_LOW,
    DEADLOCK_TIMEOUT_S,
    FAILURE_TIMEOUT_S,
    MAX_NODES,
    MAX_RENDEZVOUS_S,
    MAX_REPLICAS,
    MESH_NODES,
    PAGE_TIMEOUT_S,
    RENDEZVOUS_TIMEOUT_S,
)
from dsm.base.units import bytes_of, milliseconds_of
from dsm.errors import UsageError

#: The lowest address if DSM_ADDRESS_HIGH is below the default range and DSM_ADDRESS_LOW is not set.  This was
#: the default in version 0.1.0, and programs that set only DSM_ADDRESS_HIGH rely on it.
_LOW_BELOW_DEFAULT = 0x5800_0000_0000
#: The lowest memory limit.  One instruction can need several of the largest pages, and their twins.
MIN_MEMORY_BYTES = 16 << 20


def address_range(environ: Mapping[str, str]) -> tuple[int, int]:
    """Return the address range for regions: its first address and its end (exclusive).

    Raises
    ------
    UsageError
        A variable is not a multiple of 2 MiB, or the range is empty.
    """
    high = _address(environ, "DSM_ADDRESS_HIGH", ADDRESS_HIGH)
    low = _address(environ, "DSM_ADDRESS_LOW", ADDRESS_LOW if high > ADDRESS_LOW else _LOW_BELOW_DEFAULT)
    if low >= high:
        raise UsageError(
            f"the address range {low:#x} to {high:#x} is empty; unset DSM_ADDRESS_LOW and DSM_ADDRESS_HIGH"
        )
    return low, high


def page_timeout(environ: Mapping[str, str]) -> float:
    """Return how many seconds a thread waits for a page; 0 means no limit.

    Raises
    ------
    UsageError
        DSM_PAGE_TIMEOUT is not a number of seconds.
    """
    return _seconds(environ, "DSM_PAGE_TIMEOUT", PAGE_TIMEOUT_S)


def join_timeout(environ: Mapping[str, str]) -> float:
    """Return how many seconds a rank waits for all hosts of its job to join.

    Raises
    ------
    UsageError
        DSM_JOIN_TIMEOUT is not a number of seconds.
    """
    return min(_seconds(environ, "DSM_JOIN_TIMEOUT", RENDEZVOUS_TIMEOUT_S) or math.inf, MAX_RENDEZVOUS_S)


def torchrun(environ: Mapping[str, str]) -> bool:
    """Return whether the ranks of torchrun form one cluster; by default, they do not.

    Raises
    ------
    UsageError
        DSM_TORCHRUN is neither on nor off.
    """
    return bool(environ.get("DSM_TORCHRUN")) and _switch(environ, "DSM_TORCHRUN")


def host_failure_grace(environ: Mapping[str, str]) -> float:
    """Return how many seconds to wait after a worker's death, in case its node is failing too."""
    return (failure_timeout(environ) or FAILURE_TIMEOUT_S) + 1


def failure_timeout(environ: Mapping[str, str]) -> float:
    """Return after how many seconds of silence the backups of a node take over; 0 means no limit.

    Raises
    ------
    UsageError
        DSM_FAILURE_TIMEOUT is not a number of seconds, or is too short.
    """
    seconds = _seconds(environ, "DSM_FAILURE_TIMEOUT", FAILURE_TIMEOUT_S)
    if 0 < seconds < 0.5:
        raise UsageError(f"DSM_FAILURE_TIMEOUT is {seconds:g}; it must be at least 0.5, or 0 for no limit")
    return seconds


def _seconds(environ: Mapping[str, str], name: str, default: float) -> float:
    text = environ.get(name)
    if not text:
        return default
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not seconds >= 0:
        raise UsageError(f"{name} is {text!r}; it must be a number of seconds, or 0 for no limit")
    return 0.0 if seconds == math.inf else seconds


def lease_bytes(environ: Mapping[str, str]) -> int | None:
    """Return the maximum total size of all mapped leases in bytes; None means no limit.

    Raises
    ------
    UsageError
        DSM_LEASE_BYTES is not a size.
    """
    text = environ.get("DSM_LEASE_BYTES")
    return bytes_of(text, "DSM_LEASE_BYTES") if text else None


def table_bytes(environ: Mapping[str, str]) -> int:
    """Return the maximum total size of all tables of versioned pages; by default, half of this host's memory.

    Raises
    ------
    UsageError
        DSM_TABLE_BYTES is not a size.
    """
    text = environ.get("DSM_TABLE_BYTES")
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return bytes_of(text, "DSM_TABLE_BYTES") if text else memory // 2


def memory_limit(environ: Mapping[str, str]) -> int | None:
    """Return the memory limit of a node in bytes; 0 means no limit, and None means the default.

    Raises
    ------
    UsageError
        DSM_MEMORY is not a size, or is too small.
    """
    text = environ.get("DSM_MEMORY")
    if not text:
        return None
    size = bytes_of(text, "--memory or DSM_MEMORY", round_up=True)
    if 0 < size < MIN_MEMORY_BYTES:
        raise UsageError(
            f"--memory or DSM_MEMORY is {text!r}, which is too little for a node; it must be at least "
            f"{MIN_MEMORY_BYTES >> 20}M, or 0 for no limit"
        )
    return size


def spill_directory(environ: Mapping[str, str]) -> str | None:
    """Return the absolute path of the directory for pages that do not fit in memory; None if it is not set.

    Raises
    ------
    UsageError
        DSM_SPILL is not a writable directory.
    """
    text = environ.get("DSM_SPILL")
    if not text:
        return None
    path = os.path.abspath(os.path.expanduser(text))
    if not os.path.isdir(path) or not os.access(path, os.W_OK | os.X_OK):
        raise UsageError(
            f"--spill or DSM_SPILL is {text!r}, which is not a writable directory; create it, or name "
            "another directory on a local disk"
        )
    return path


def default_replicas(environ: Mapping[str, str]) -> int | None:
    """Return the default number of backups; None if it is not set.

    Raises
    ------
    UsageError
        DSM_REPLICAS is not a valid number of backups.
    """
    text = environ.get("DSM_REPLICAS", "").strip()
    if text and text not in map(str, range(MAX_REPLICAS + 1)):
        raise UsageError(f"DSM_REPLICAS is {text!r}; it must be a number of backups from 0 to {MAX_REPLICAS}")
    return int(text) if text else None


def mesh_nodes(environ: Mapping[str, str]) -> int:
    """Return how many nodes connect to each other when they join.

    Raises
    ------
    UsageError
        DSM_MESH_NODES is not a number of nodes.
    """
    text = environ.get("DSM_MESH_NODES", "").strip()
    if text and text not in map(str, range(1, MAX_NODES + 1)):
        raise UsageError(f"DSM_MESH_NODES is {text!r}; it must be a number of nodes from 1 to {MAX_NODES}")
    return int(text) if text else MESH_NODES


def metadata(environ: Mapping[str, str]) -> str:
    """Return where to keep the metadata: ``embedded``, ``etcd`` for a private etcd, or etcd's URL.

    Raises
    ------
    UsageError
        DSM_METADATA has any other value.
    """
    text = environ.get("DSM_METADATA", "").strip() or "embedded"
    if text not in ("embedded", "etcd"):
        etcd_endpoints(text)
    return text


def uses_etcd(environ: Mapping[str, str]) -> bool:
    """Return whether etcd keeps the metadata, so that the cluster can outlive node 0."""
    return metadata(environ) != "embedded"


def etcd_endpoints(url: str) -> list[tuple[str, int] | str]:
    """Return the hosts and ports in ``etcd://host:port,…``, or the Unix socket in ``etcd:///path``.

    Raises
    ------
    UsageError
        The URL is malformed.
    """
    if url.startswith("etcd:///"):
        return [url.removeprefix("etcd://")]
    if "@" in url:
        raise UsageError("--metadata or DSM_METADATA names a user, but dsm cannot log in to etcd; remove it")
    endpoints: list[tuple[str, int] | str] = []
    for part in url.split(","):
        match = re.fullmatch(r"(?:etcd://)?([\w.-]+|\[[\w:.%]+\])(?::(\d{1,5}))?/?", part.strip(), re.ASCII)
        if not url.startswith("etcd://") or not match or not 0 < (port := int(match[2] or 2379)) < 1 << 16:
            raise UsageError(
                f"--metadata or DSM_METADATA is {url!r}; it must be embedded, etcd, or "
                "etcd://HOST:PORT with further endpoints after commas"
            )
        endpoints.append((match[1].strip("[]"), port))
    return endpoints


def direct_copy(environ: Mapping[str, str]) -> bool:
    """Return whether nodes on one host may copy pages from each other's frames.

    Raises
    ------
    UsageError
        DSM_DIRECT_COPY is neither on nor off.
    """
    return _switch(environ, "DSM_DIRECT_COPY")


def huge_pages(environ: Mapping[str, str]) -> bool:
    """Return whether scans that fill a large region may ask for huge pages.

    Raises
    ------
    UsageError
        DSM_HUGE_PAGES is neither on nor off.
    """
    return _switch(environ, "DSM_HUGE_PAGES")


def single_writer(environ: Mapping[str, str]) -> bool:
    """Return whether new arrays with release consistency may start with the single-writer protocol.

    Raises
    ------
    UsageError
        DSM_SINGLE_WRITER is neither on nor off.
    """
    return _switch(environ, "DSM_SINGLE_WRITER")


def syscalls(environ: Mapping[str, str]) -> bool:
    """Return whether system calls on shared memory should fetch absent pages.

    Raises
    ------
    UsageError
        DSM_SYSCALLS is neither on nor off.
    """
    return _switch(environ, "DSM_SYSCALLS")


def announce(environ: Mapping[str, str]) -> bool:
    """Return whether a fancy index of a shared array should move its missing pages or rows in bulk.

    Raises
    ------
    UsageError
        DSM_ANNOUNCE is neither on nor off.
    """
    return _switch(environ, "DSM_ANNOUNCE")


def hints(environ: Mapping[str, str]) -> bool:
    """Return whether a job that spends its time on false sharing or thrashing should print a hint.

    Raises
    ------
    UsageError
        DSM_HINTS is neither on nor off.
    """
    return _switch(environ, "DSM_HINTS")


def fast_path(environ: Mapping[str, str]) -> bool:
    """Return whether C code may handle common faults and calls without running Python in the manager.

    Raises
    ------
    UsageError
        DSM_FAST_PATH is neither on nor off.
    """
    return _switch(environ, "DSM_FAST_PATH")


def tls(environ: Mapping[str, str]) -> bool:
    """Return whether to use TLS.  By default, naming one of its files turns it on.

    Raises
    ------
    UsageError
        DSM_TLS is neither on nor off.
    """
    return _switch(environ, "DSM_TLS") if environ.get("DSM_TLS") else bool(tls_files(environ))


def tls_files(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the absolute paths of the TLS files that are set, by variable."""
    names = filter(environ.get, ("DSM_TLS_CERT", "DSM_TLS_KEY", "DSM_TLS_CA"))
    return {name: os.path.abspath(os.path.expanduser(environ[name])) for name in names}


CHECKPOINT_VARIABLES = ("DSM_CHECKPOINT", "DSM_CHECKPOINT_EVERY", "DSM_RESUME")


class CheckpointSettings(NamedTuple):
    """Where and how often a job saves checkpoints, and which one it may resume from."""

    directory: str
    every_s: float
    resume: bool
    any_program: bool
    #: Seconds for which all workers may be blocked during an assignment of the step; 0 means no limit.
    deadlock_s: float


def checkpoints(environ: Mapping[str, str]) -> CheckpointSettings | None:
    """Return the settings for checkpoints; None if the job has none.

    Raises
    ------
    UsageError
        A variable is malformed, or the directory is missing.
    """
    directory, every, resume = (environ.get(name, "") for name in CHECKPOINT_VARIABLES)
    resumes = resume == "force" or (bool(resume) and _switch(environ, "DSM_RESUME"))
    if not directory:
        if every or resumes:
            option = "--resume (DSM_RESUME)" if resumes else "--every (DSM_CHECKPOINT_EVERY)"
            raise UsageError(f"{option} needs a directory; add --checkpoint DIR (DSM_CHECKPOINT)")
        return None
    every_ms = (
        0 if every in ("0", "0s") else milliseconds_of(every or "10m", "--every or DSM_CHECKPOINT_EVERY")
    )
    path = os.path.realpath(os.path.expanduser(directory))
    deadlock_s = _seconds(environ, "DSM_DEADLOCK_TIMEOUT", DEADLOCK_TIMEOUT_S)
    return CheckpointSettings(path, every_ms / 1000, resumes, resume == "force", deadlock_s)


def _switch(environ: Mapping[str, str], name: str) -> bool:
    text = environ.get(name) or "on"
    enabled = {"on": True, "1": True, "off": False, "0": False}.get(text.strip().lower())
    if enabled is None:
        raise UsageError(f"{name} is {text!r}; it must be on or off")
    return enabled


#: Log levels that DSM_LOG accepts, with their values in `logging`.
LOG_LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}


def log_options(environ: Mapping[str, str]) -> tuple[int, str]:
    """Return the log level and the path of the log file; the path is empty for standard error.

    Raises
    ------
    UsageError
        The level is unknown, the path is relative, or it has a placeholder other than ``{pid}``.
    """
    text = environ.get("DSM_LOG", "")
    name, colon, path = text.partition(":")
    level = LOG_LEVELS.get(name.strip().lower()) if text else LOG_LEVELS["warning"]
    if level is None:
        raise UsageError(
            f"DSM_LOG is {text!r}; it must be one of {', '.join(LOG_LEVELS)}, "
            "optionally followed by a colon and the absolute path of a file"
        )
    if colon and not path.startswith("/"):
        raise UsageError(
            f"DSM_LOG is {text!r}; the path after the colon must be absolute, as in info:/tmp/dsm.log"
        )
    if set("{}") & set(path.replace("{pid}", "")):
        raise UsageError(f"DSM_LOG is {text!r}; the only placeholder allowed in the path is {{pid}}")
    return level, path


def _address(environ: Mapping[str, str], name: str, default: int) -> int:
    text = environ.get(name)
    if not text:
        return default
    try:
        value = int(text, 16)
    except ValueError:
        value = -1
    if value <= 0 or value % ADDRESS_ALIGNMENT or value >= 1 << 47:
        raise UsageError(
            f"{name} is {text!r}; "
            f"it must be a hexadecimal multiple of {ADDRESS_ALIGNMENT:#x} below {1 << 47:#x}"
        )
    return value
