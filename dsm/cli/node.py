"""The ``dsm node`` command.  This module parses its options; `dsm.launch.node` runs the node."""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

from dsm.base.settings import settings
from dsm.cli.arguments import CommandParser
from dsm.cli.flags import NODE_FLAGS, add_flags, apply_node_flags
from dsm.errors import DSMError, UsageError
from dsm.launch import node
from dsm.protocol.wire.address import parse_address
from dsm.system import log
from dsm.system.secret import read_secret

_EPILOG = """\
The nodes of a cluster share a secret.  Set DSM_SECRET, or name a file with --secret-file or DSM_SECRET_FILE.
The first node, which you start without --join, creates the file if it does not exist.  Copy the file to the
other hosts and set its mode to 0600.  Nodes authenticate each other, and use TLS between hosts.

Jobs of `dsm run --hosts`, srun, mpirun and mpiexec start their own nodes and do not need this command.

example with two hosts, a and b:
  a$ dsm node --listen a:7000 --secret-file ~/.dsm-secret --name a0
  b$ dsm node --listen b:7000 --secret-file ~/.dsm-secret --name b0 --join a:7000

Then start the workers of a job.  Give each one its rank and the total number of workers:
  a$ DSM_NODE=@dsm-a0 DSM_RANK=0 DSM_SIZE=2 python program.py
  b$ DSM_NODE=@dsm-b0 DSM_RANK=1 DSM_SIZE=2 python program.py
"""


def _address(text: str) -> str:
    try:
        parse_address(text, default_port=None)
    except UsageError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not HOST:PORT with a port up to 65535, like alpha:7000 or [::1]:7000"
        ) from None
    return text


def _parser() -> CommandParser:
    parser = CommandParser(
        prog="dsm node",
        description="Run one node in the foreground until Ctrl-C.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "--listen",
        type=_address,
        required=True,
        metavar="HOST:PORT",
        help="the address where other nodes can reach this one; port 0 chooses a free port",
    )
    parser.add_argument(
        "--join",
        type=_address,
        metavar="HOST:PORT",
        help="the address of the first node, or with etcd of any node (default: start a new cluster)",
    )
    parser.add_argument(
        "--secret-file", type=Path, metavar="F", help="the file that contains the cluster's secret"
    )
    add_flags(parser, NODE_FLAGS)
    parser.add_argument(
        "--name", metavar="HEX", help="hexadecimal name for DSM_NODE=@dsm-HEX (default: random)"
    )
    return parser


def _secret_file(given: Path | None, joining: bool) -> Path | None:
    """Return the path of the secret file, or None if DSM_SECRET is set instead.

    The first node of a cluster creates the file if it does not exist.
    """
    if given is None and os.environ.get("DSM_SECRET"):
        return None
    path = given or settings.secret_file
    if path is None:
        raise UsageError(
            "nodes need a secret. Pass --secret-file F. The first node creates the file if it does not exist"
        )
    path = Path(path).expanduser().absolute()
    if joining and not path.exists():
        raise UsageError(
            f"the secret file {path} does not exist. Copy it from the first node, with mode 0600"
        )
    read_secret(str(path), create=True)  # report an invalid file before starting a manager
    return path


def main(arguments: Sequence[str]) -> int:
    """Run ``dsm node``; return its exit status."""
    parser = _parser()
    options = parser.parse(arguments)
    try:
        apply_node_flags(options)
        log.configure(os.environ)
        node.check_reachable(options.listen, options.join)
        secret = _secret_file(options.secret_file, options.join is not None)
        return node.run(options.listen, options.join, options.name, secret)
    except DSMError as error:
        parser.error(str(error))
