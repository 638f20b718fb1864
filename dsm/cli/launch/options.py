"""Command-line options that `dsm run` and `dsm node` share."""

from __future__ import annotations

import argparse
import os

from dsm.base import limits
from dsm.base.settings import settings
from dsm.errors import UsageError
from dsm.system.files.spill import check_directory


def add_shared_options(parser: argparse.ArgumentParser) -> None:
    """Add the options."""
    parser.add_argument(
        "--page-timeout",
        type=float,
        metavar="S",
        help=f"how many seconds a thread waits for a page (default: {limits.PAGE_TIMEOUT_S:g}; 0: no limit)",
    )
    parser.add_argument(
        "--memory",
        metavar="SIZE",
        help="memory limit of each node, such as 8G (default: a share of the machine or cgroup; 0: no limit)",
    )
    parser.add_argument(
        "--spill", metavar="DIR", help="keep pages that do not fit in memory in unlinked files in DIR"
    )
    parser.add_argument(
        "--replicas",
        type=int,
        metavar="R",
        help="keep backups on R other nodes, so that the job survives the loss of R nodes (default: 0)",
    )
    parser.add_argument(
        "--metadata",
        metavar="STORE",
        help="where to keep members and names: embedded (in node 0; the default), etcd (start a private "
        "one) or etcd://HOST:PORT,...; with etcd, the cluster can outlive node 0",
    )
    parser.add_argument(
        "--tls",
        action="store_true",
        help="encrypt the traffic between nodes, with a new certificate or the one in DSM_TLS_CERT",
    )


def apply_shared_options(
    parser: argparse.ArgumentParser, options: argparse.Namespace, is_local: bool = True
) -> None:
    """Check the options, and pass them on to the managers as environment variables.

    `is_local` is False if the managers run on other hosts, which check their own directories.
    """
    if options.page_timeout is not None:
        if not options.page_timeout >= 0:
            parser.error(
                f"--page-timeout is {options.page_timeout}: pass a number of seconds, or 0 for no limit"
            )
        os.environ["DSM_PAGE_TIMEOUT"] = str(options.page_timeout)
    if options.replicas is not None:
        if not 0 <= options.replicas <= limits.MAX_REPLICAS:
            parser.error(f"--replicas is {options.replicas}: pass a number from 0 to {limits.MAX_REPLICAS}")
        os.environ["DSM_REPLICAS"] = str(options.replicas)
    if options.tls:
        os.environ["DSM_TLS"] = "on"
    texts = {"DSM_METADATA": options.metadata, "DSM_MEMORY": options.memory, "DSM_SPILL": options.spill}
    os.environ.update({name: text for name, text in texts.items() if text is not None})
    try:
        _ = settings.metadata
        _ = settings.tls
        _ = settings.memory_limit
        if is_local and (directory := settings.spill_directory):
            check_directory(directory)
    except UsageError as error:
        parser.error(str(error))
