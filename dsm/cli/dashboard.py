"""The ``dsm dashboard`` command."""

import argparse
import asyncio
import hashlib
import ipaddress
import os
import socket
import ssl
import sys
import threading
import webbrowser
from functools import partial
from importlib.util import find_spec
from urllib.parse import quote

from dsm.cli.arguments import duration
from dsm.dashboard.access import DashboardAccess
from dsm.dashboard.contact import ClusterContact
from dsm.dashboard.monitor import ClusterMonitor
from dsm.errors import UsageError
from dsm.inspection import default_address
from dsm.protocol.wire.address import parse_address, show_address
from dsm.system.network.sockets import is_loopback_ip
from dsm.system.secret import make_secret, read_secret
from dsm.system.tls.identity import TlsIdentity
from dsm.system.tls.policy import ServerPolicy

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
    parser.add_argument(
        "--token-file",
        metavar="F",
        help="use the token in F, which is created if missing (default: a new token)",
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
        access = DashboardAccess(_token(options.token_file))
        with _listen(host or _HOST, port) as listener:
            tls = _certificate(listener)
            hosts = ["localhost", host or _HOST, *options.allow_host]
            site = DashboardSite(ClusterMonitor(contact, options.interval), hosts, access)
            announce = partial(_announce, listener, tls, access, not options.no_browser)
            asyncio.run(site.serve(listener, tls.server if tls else None, announce))
    except UsageError as error:
        _tell(str(error))
        return 1
    return 0


def _token(path: str | None) -> str:
    token = read_secret(path, create=True).decode("latin-1") if path else make_secret()
    if not (token.isascii() and token.isprintable()):
        raise UsageError(f"the token in {path} is not one line of ASCII. Name a new file to create one")
    return token


def _certificate(listener: socket.socket) -> TlsIdentity | None:
    """Return the identity for HTTPS if other hosts can connect.  A browser needs no certificate."""
    policy = ServerPolicy(os.environ)
    if policy.is_off or is_loopback_ip(listener.getsockname()[0]):
        return None
    policy.identity.server.verify_mode = ssl.CERT_NONE
    return policy.identity


def _listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise UsageError(
            f"cannot listen on {show_address(host, port)}: {error.strerror}. Choose another with --listen"
        ) from None


def _announce(
    listener: socket.socket, tls: TlsIdentity | None, access: DashboardAccess, open_browser: bool
) -> None:
    host, port = listener.getsockname()[:2]
    address = show_address("localhost" if ipaddress.ip_address(host).is_unspecified else host, port)
    origin = f"{'https' if tls else 'http'}://{address}"
    if tls:
        _tell(f"the certificate's SHA-256 fingerprint is {hashlib.sha256(tls.certificate).hexdigest()}")
    print(f"dashboard at {origin}/?token={quote(access.token, safe='')}", flush=True)
    # Without a display, a text browser would take over the terminal.
    if open_browser and sys.stdout.isatty() and {"DISPLAY", "WAYLAND_DISPLAY", "BROWSER"} & os.environ.keys():
        threading.Thread(target=webbrowser.open, args=(origin + access.invite(),), daemon=True).start()


def _tell(text: str) -> None:
    print(f"dsm dashboard: {text}", file=sys.stderr)
