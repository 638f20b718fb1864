"""Chooses the network through which the hosts of a job reach each other.

The first node offers all its addresses (`candidate_hosts`).  Another host dials them in parallel, picks the
best one that answers, and listens on its own end of that connection (`find_route`).  DSM_INTERFACE restricts
both steps.  No host name is resolved, because many hosts map their own name to a loopback address.
"""

import contextlib
import ctypes
import errno
import ipaddress
import os
import re
import selectors
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from dsm.base.settings import Settings
from dsm.errors import LimitError, NodeLostError, UsageError
from dsm.protocol.wire.address import parse_address

#: Seconds within which one of a node's addresses must answer.
ROUTE_TIMEOUT_S = 15.0
#: Once an address has answered, the others have this many seconds to answer too.
_PREFERENCE_S = 0.25
_IFF_UP = 1
#: Bridges for local containers and virtual machines, which tend to have the same address on every host.
_LOCAL_BRIDGE = re.compile(r"(docker|podman|cni-podman|virbr|lxcbr|lxdbr)\d+|br-[\da-f]{12}")
#: Address family -> the position of the address in its struct sockaddr.
_ADDRESS_BYTES: dict[int, slice] = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}

_IP = ipaddress.IPv4Address | ipaddress.IPv6Address


class Route(NamedTuple):
    """A working path to another node."""

    #: This host's IP address on that path.
    local_host: str
    #: The ``HOST:PORT`` that answered.
    peer: str


class _Ifaddrs(ctypes.Structure):
    """The first fields of an entry from getifaddrs(3)."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.POINTER(ctypes.c_ushort)),
    )


def _local_addresses() -> Iterator[tuple[str, _IP]]:
    """Yield the usable addresses of all interfaces that are up, each with the name of its interface."""
    libc, first = ctypes.CDLL(None, use_errno=True), ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)):
        raise LimitError(f"cannot list the network interfaces: {os.strerror(ctypes.get_errno())}")
    try:
        position = first.value
        while position:
            entry = _Ifaddrs.from_address(position)
            if entry.flags & _IFF_UP and entry.address and (part := _ADDRESS_BYTES.get(entry.address[0])):
                ip = ipaddress.ip_address(ctypes.string_at(entry.address, part.stop)[part])
                if ip.version == 4 or not ip.is_link_local:
                    yield os.fsdecode(entry.name), ip
            position = entry.next
    finally:
        libc.freeifaddrs(first)


def _speed(interface: str) -> int:
    """Return an interface's speed in Mbit/s; 0 if it is unknown."""
    try:
        with open(f"/sys/class/net/{interface}/speed") as file:
            return max(0, int(file.read()))
    except OSError, ValueError:
        return 0


def _matches(pattern: str, interface: str, ip: _IP) -> bool:
    try:
        return ip in ipaddress.ip_network(pattern, strict=False)
    except ValueError:
        return fnmatchcase(interface, pattern)


def candidate_hosts(environ: Mapping[str, str]) -> list[str]:
    """Return the IP addresses at which other hosts may reach this one, fastest first.

    All have the same family, so that one socket can listen on them.  IPv6, link-local and loopback addresses,
    and those of container bridges, are returned only if there is nothing better or DSM_INTERFACE selects
    them.

    Raises
    ------
    UsageError
        DSM_INTERFACE matches no interface that is up.
    """
    known = sorted(_local_addresses(), key=lambda each: -_speed(each[0]))
    setting = Settings(environ).interface.strip() or "*"
    bridged = {ip for name, ip in known if _LOCAL_BRIDGE.fullmatch(name)}

    def kind(ip: _IP) -> tuple[bool, bool, bool, int]:
        return ip.is_loopback, ip in bridged, ip.is_link_local, ip.version

    for pattern in setting.split(","):
        if found := [ip for name, ip in known if _matches(pattern.strip(), name, ip)]:
            best = min(map(kind, found))
            return list(dict.fromkeys(str(ip) for ip in found if kind(ip) == best))
    choices = ", ".join(f"{name} ({ip})" for name, ip in known) or "none is up"
    raise UsageError(
        f"host {socket.gethostname()} has no network interface that matches {setting!r}. "
        f"Set DSM_INTERFACE to one of its interfaces: {choices}"
    )


def find_route(
    addresses: Sequence[str], environ: Mapping[str, str], timeout_s: float = ROUTE_TIMEOUT_S
) -> Route:
    """Return the best of `find_routes`, without waiting for the others."""
    return find_routes(addresses, environ, timeout_s, wait_for_all=False)[0]


def find_routes(
    addresses: Sequence[str],
    environ: Mapping[str, str],
    timeout_s: float = ROUTE_TIMEOUT_S,
    wait_for_all: bool = True,
) -> list[Route]:
    """Return the routes to those of a node's `addresses` (``IP:PORT``) that accept a connection, in order.

    Raises
    ------
    NodeLostError
        No address answered within `timeout_s`.
    UsageError
        DSM_INTERFACE matches no interface that is up.
    """
    allowed = candidate_hosts(environ) if Settings(environ).interface.strip() else []
    # An address that both hosts have leads back to this one.  If they share all, the node is on this host.
    own = {str(ip) for _, ip in _local_addresses()}
    addresses = [each for each in addresses if parse_address(each)[0] not in own] or addresses
    failures = dict.fromkeys(addresses, f"no answer within {timeout_s:.3g} s")
    routes: dict[int, Route] = {}
    deadline = time.monotonic() + timeout_s
    with contextlib.ExitStack() as stack, selectors.PollSelector() as selector:
        pending: dict[int, socket.socket] = {}
        for index, address in enumerate(addresses):
            try:
                pending[index] = _dial(stack, address, allowed)
                selector.register(pending[index], selectors.EVENT_WRITE, index)
            except OSError as error:
                failures[address] = error.strerror or str(error)
        while pending and (wait_for_all or min(pending) < min(routes, default=len(addresses))):
            if not (events := selector.select(deadline - time.monotonic())):
                break
            for key, _ in events:
                sock, address = pending.pop(key.data), addresses[key.data]
                selector.unregister(sock)
                if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    failures[address] = os.strerror(code)
                else:
                    routes[key.data] = Route(sock.getsockname()[0], address)
                    deadline = min(deadline, time.monotonic() + _PREFERENCE_S)
    if routes:
        return [routes[index] for index in sorted(routes)]
    tried = " or ".join(f"{address} ({reason})" for address, reason in failures.items())
    raise NodeLostError(
        f"host {socket.gethostname()} cannot reach the job's first node at {tried}. "
        "Check the firewall, or set DSM_INTERFACE to a network that all hosts share"
    )


def _dial(stack: contextlib.ExitStack, address: str, allowed: Sequence[str]) -> socket.socket:
    """Start connecting to `address`.  If `allowed` is not empty, the route must start at one of its IPs."""
    target = parse_address(address, default_port=None)
    family = socket.AF_INET6 if ":" in target[0] else socket.AF_INET
    if allowed:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # looks up the route and sends nothing
            if probe.getsockname()[0] not in allowed:
                raise OSError(errno.ENETUNREACH, "no route through DSM_INTERFACE")
    sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
    with contextlib.suppress(BlockingIOError):
        sock.connect(target)
    return sock
