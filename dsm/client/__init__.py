"""Clients of the lease service, which use a server's memory without mapping it.

They do not depend on nodes, the shim or numpy.  Requests and replies are processed by shared code that does
no I/O; the blocking and asyncio clients only transfer the bytes.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from dsm.client.blocking import RemoteLease
from dsm.client.lease import ServerLeaseInfo as LeaseInfo
from dsm.client.pipeline import Pipeline, Result

if TYPE_CHECKING:
    from dsm.client.asynchronous import AsyncLeaseClient, AsyncRemoteLease, connect_async
    from dsm.client.connecting import LeaseClient, connect

__all__ = [
    "AsyncLeaseClient",
    "AsyncRemoteLease",
    "LeaseClient",
    "LeaseInfo",
    "Pipeline",
    "RemoteLease",
    "Result",
    "connect",
    "connect_async",
]


def __getattr__(name: str) -> Any:
    """Import each client, with asyncio or msgspec, only when it is needed (PEP 562)."""
    if name not in __all__:
        raise AttributeError(f"module 'dsm.client' has no attribute {name!r}")
    module = "connecting" if name in ("LeaseClient", "connect") else "asynchronous"
    return getattr(importlib.import_module(f"dsm.client.{module}"), name)
