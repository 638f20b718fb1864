"""Determines a lease client's address, secret and timeout from its arguments and the environment."""

from __future__ import annotations

import math
import os
from typing import Literal

from dsm.base.settings import settings
from dsm.base.units import Duration, seconds_of
from dsm.errors import UsageError
from dsm.protocol.wire.address import DEFAULT_PORT, parse_address
from dsm.protocol.wire.secret import checked_secret, find_secret

Secret = str | bytes | Literal[False] | None


def server_address(address: str | None) -> tuple[str, int]:
    """Return the server's host and port."""
    if address is not None:
        host, port = parse_address(address)
    else:
        text = settings.server
        host, port = parse_address(text, "DSM_SERVER") if text else ("", DEFAULT_PORT)
    return host or "127.0.0.1", port


def server_secret(secret: Secret) -> bytes | None:
    """Return the secret from the argument or, if that is None, the environment.  False means no secret."""
    if secret is False:
        return None
    return find_secret(os.environ) if secret is None else checked_secret(secret, "secret=")


def checked_timeout(timeout: Duration | None) -> float | None:
    """Return the number of seconds to wait for an answer, or None to wait forever."""
    if timeout is None or timeout == math.inf:
        return None
    if not (seconds := seconds_of(timeout, "timeout")) > 0:
        raise UsageError(
            f"invalid timeout {timeout!r}. Pass a positive number of seconds, or None to wait forever"
        )
    return float(min(seconds, 10**9))
