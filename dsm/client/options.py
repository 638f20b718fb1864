"""Determines a lease client's address, secret and timeout from its arguments and the environment.

===================================  ==============================================================
``DSM_SERVER``                       ``HOST:PORT`` of the lease server (default: 127.0.0.1:7412)
``DSM_SECRET``, ``DSM_SECRET_FILE``  its secret, as for a cluster (`dsm.protocol.wire.secret`)
===================================  ==============================================================
"""

from __future__ import annotations

import math
import os
from typing import Literal

from dsm.errors import UsageError
from dsm.protocol.wire.address import DEFAULT_PORT, parse_address
from dsm.protocol.wire.secret import checked_secret, load_secret

Secret = str | bytes | Literal[False] | None


def server_address(address: str | None) -> tuple[str, int]:
    """Return the server's host and port."""
    if address is not None:
        host, port = parse_address(address)
    else:
        text = os.environ.get("DSM_SERVER")
        host, port = parse_address(text, "DSM_SERVER") if text else ("", DEFAULT_PORT)
    return host or "127.0.0.1", port


def server_secret(secret: Secret) -> bytes | None:
    """Return the secret from the argument or, if that is None, the environment.  False means no secret."""
    if secret is False:
        return None
    if secret is None:
        if os.environ.get("DSM_SECRET") or os.environ.get("DSM_SECRET_FILE"):
            return load_secret(os.environ)
        return None
    return checked_secret(secret, "secret=")


def checked_timeout(timeout: float | None) -> float | None:
    """Return the number of seconds to wait for an answer, or None to wait forever."""
    if timeout is None or timeout == math.inf:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, (int, float)) or not timeout > 0:
        raise UsageError(
            f"invalid timeout {timeout!r}. Pass a positive number of seconds, or None to wait forever"
        )
    return float(min(timeout, 10**9))
