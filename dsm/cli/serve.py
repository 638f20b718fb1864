"""``dsm serve`` runs a lease server in the foreground until Ctrl-C or SIGTERM."""

import argparse
import json
import os
import shlex
import signal
import sys
import threading

from dsm.base.settings import settings
from dsm.base.units import bytes_of, show_bytes
from dsm.errors import DSMError, UsageError
from dsm.protocol.wire.address import DEFAULT_PORT
from dsm.server.server import Server
from dsm.system import log
from dsm.system.secret import find_secret, read_secret


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = _EPILOG
    parser.add_argument(
        "--listen",
        default=f":{DEFAULT_PORT}",
        metavar="[HOST]:PORT",
        help=f"where clients connect (default: :{DEFAULT_PORT}); port 0 picks a free port",
    )
    parser.add_argument(
        "--size",
        default="2G",
        metavar="SIZE",
        help="memory to lease: a number of bytes, or a number with the suffix K, M or G (default: 2G)",
    )
    parser.add_argument(
        "--secret-file",
        metavar="F",
        help="file with the clients' secret; created if missing (default: DSM_SECRET, DSM_SECRET_FILE)",
    )
    parser.add_argument(
        "--tls",
        action="store_true",
        default=None,
        help="with off, send plain text to other hosts; with on, use TLS even on this host (DSM_TLS)",
    )
    parser.add_argument("--json", action="store_true", help="print the address as one line of JSON")


_EPILOG = """\
Without a secret, the server accepts only your own processes on this host.  With a secret, it accepts every
client that knows the secret.  If --listen names no host, that includes clients on other hosts, which use TLS.

Set DSM_NODE to let the server join that node's cluster.  Workers of the cluster can then map the server's
leases, and the server's clients can use the cluster's leases.

example:
  $ dsm serve --size 64M &
  $ export DSM_LEASE_TOKEN=$(dsm lease 1K 60s)
  $ dsm set hello
  $ dsm get --length 5
"""


def run(options: argparse.Namespace) -> int:
    """Serve until a signal arrives; return 1 if the server failed."""
    # The kernel may deliver a signal to any thread, which would not wake this one.  Python then still writes
    # to the wake-up descriptor.
    stopped, stop = os.pipe()
    os.set_blocking(stop, False)
    signal.set_wakeup_fd(stop)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    try:
        log.configure(os.environ)
        settings.warn_of_unknown()
        given = options.secret_file
        secret = find_secret(os.environ) if given is None else read_secret(given, create=True)
        if options.tls is not None:
            os.environ["DSM_TLS"] = "on" if options.tls else "off"
        server = Server(options.listen, bytes_of(options.size, "--size"), secret)
        with server:
            print(_as_json(server) if options.json else _as_text(server, options), flush=True)
            threading.Thread(target=_stop_at_end, args=(server.ended, stop), daemon=True).start()
            os.read(stopped, 1)
            if server.error is not None:
                print(f"dsm serve: the server failed: {server.error}", file=sys.stderr)
                return 1
    except DSMError as error:
        print(f"dsm serve: {error}", file=sys.stderr)
        return 2 if isinstance(error, UsageError) else 1
    return 0


def _stop_at_end(ended: threading.Event, stop: int) -> None:
    ended.wait()
    os.write(stop, b"\0")


def _as_json(server: Server) -> str:
    about = {"address": server.address, "addresses": server.addresses, "size": server.size}
    return json.dumps(about | {"node": settings.node, "pid": os.getpid()})


def _as_text(server: Server, options: argparse.Namespace) -> str:
    secret = f" --secret-file {options.secret_file}" if options.secret_file else ""
    node = settings.node
    variables = {"DSM_TLS": "off"} if settings.tls_switch is False else settings.tls_files
    tls = "".join(f"{name}={shlex.quote(value)} " for name, value in variables.items())
    return (
        f"leasing {show_bytes(server.size)} at {', '.join(server.addresses)}\n"
        f"lease some:             {tls}dsm lease 1K 60s --server {server.address}{secret}\n"
        f"map it into a program:  DSM_NODE={node} python program.py\n"
        f"end this server:        Ctrl-C, or kill {os.getpid()}"
    )
