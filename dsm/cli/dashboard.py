"""The ``dsm dashboard`` command."""

from __future__ import annotations

import argparse
import asyncio
import ipaddress
import os
import socket
import sys
import threading
import webbrowser
from importlib.util import find_spec

from dsm.cli.arguments import duration
from dsm.dashboard.contact import ClusterContact
from dsm.dashboard.monitor import ClusterMonitor
from dsm.errors import UsageError
from dsm.inspection import default_address
from dsm.protocol.wire.address import parse_address, show_address

_HOST, _PORT = "127.0.0.1", 7480


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument(
        "address",
        nargs="?",
        metavar="ADDRESS",
        help="local socket of a manager, @dsm-... (default: DSM_NODE, else this user's only cluster)",
    )
    parser.add_argument(
        "--listen",
        default=f"{_HOST}:{_PORT}",
        metavar="HOST:PORT",
        help="where to serve; port 0 picks a free one (default: %(default)s)",
    )
    parser.add_argument(
        "--allow-host", action="append", default=[], metavar="NAME", help="also answer under this host name"
    )
    parser.add_argument(
        "--interval",
        type=duration,
        metavar="DURATION",
        help="time between updates (default: 2s, more if they are costly)",
    )
    parser.add_argument("--no-browser", action="store_true", help="do not open the page in a browser")


def run(options: argparse.Namespace) -> int:
    """Serve until Ctrl-C; return the exit status."""
    if options.interval is not None and not 0 < options.interval < float("inf"):
        _tell(f"--interval is {options.interval}: pass a positive number of seconds")
        return 2
    for package in ("aiohttp", "prometheus_client"):
        if find_spec(package) is None:
            _tell(f"cannot start: {package} is not installed. Run `pip install 'dsm[dashboard]'`")
            return 1
    from dsm.dashboard.web import DashboardSite

    contact = ClusterContact(options.address or default_address())
    try:
        host, port = parse_address(options.listen, default_port=_PORT)
        if not contact.find():
            _tell("waiting for a cluster on this machine")
        listener = _listen(host or _HOST, port)
    except UsageError as error:
        _tell(str(error))
        return 1
    hosts = ["localhost", host or _HOST, *options.allow_host]
    site = DashboardSite(ClusterMonitor(contact, options.interval), hosts)
    with listener:
        asyncio.run(site.serve(listener, lambda: _announce(listener, not options.no_browser)))
    return 0


def _listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise UsageError(
            f"cannot listen on {show_address(host, port)}: {error.strerror}. Choose another with --listen"
        ) from None


def _announce(listener: socket.socket, open_browser: bool) -> None:
    host, port = listener.getsockname()[:2]
    address = ipaddress.ip_address(host)
    if not address.is_loopback:
        _tell("anyone who can reach this port can see the names of arrays and lines of your program")
        _tell("the dashboard is not encrypted, even if the cluster uses TLS; an SSH tunnel is safer")
    url = f"http://{show_address('localhost' if address.is_unspecified else host, port)}/"
    print(f"dashboard at {url}", flush=True)
    # Without a display, a text browser would take over the terminal.
    if open_browser and sys.stdout.isatty() and {"DISPLAY", "WAYLAND_DISPLAY", "BROWSER"} & os.environ.keys():
        threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()


def _tell(text: str) -> None:
    print(f"dsm dashboard: {text}", file=sys.stderr)
