"""Parses addresses such as ``host:7412``, ``:7412`` and ``[::1]:7412``, without resolving host names."""

from typing import Final

from dsm.errors import UsageError

#: Default port of a lease server.
DEFAULT_PORT: Final = 7412


def parse_address(
    text: str, what: str = "address", default_port: int | None = DEFAULT_PORT
) -> tuple[str, int]:
    """Split an address into host and port.  The host may be empty.

    Parameters
    ----------
    text
        ``HOST:PORT``.  An IPv6 address must be in brackets if a port follows.
    what
        What to call the address in an error message.
    default_port
        The port to use if the text does not contain one.  If this is None, the text must contain a port.

    Raises
    ------
    UsageError
        The text is not an address.
    """
    host = text.strip() if isinstance(text, str) else "?:?"
    port = "?" if default_port is None else str(default_port)
    if host.startswith("["):
        host, bracket, rest = host[1:].partition("]")
        if bracket and rest.startswith(":"):
            port = rest[1:]
        elif rest or not bracket:
            port = "?"
    elif host.count(":") == 1:
        host, _, port = host.partition(":")
    if not port.isascii() or not port.isdecimal() or int(port) > 65535 or any(c.isspace() for c in host):
        raise UsageError(
            f"invalid {what} {text!r}. Write HOST:PORT, like 127.0.0.1:{DEFAULT_PORT} or [::1]:{DEFAULT_PORT}"
        )
    return host, int(port)


def show_address(host: str, port: int) -> str:
    """Return an address in the form that `parse_address` reads."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether `host` is localhost or a numeric loopback address."""
    import ipaddress  # slow to import, and workers rarely need it

    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
