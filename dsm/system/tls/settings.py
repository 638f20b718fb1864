"""Decides from the environment whether to use TLS, and with which certificate.

Importing `ssl` and `cryptography` takes time, so this module imports them only when TLS is on.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from dsm.base.parsers import etcd_endpoints
from dsm.base.settings import Settings
from dsm.errors import UsageError
from dsm.protocol.wire.address import is_loopback
from dsm.system.secret import create_secret_file

if TYPE_CHECKING:
    from dsm.system.tls.identity import TlsIdentity

#: Passes a job's key and certificate to a manager.  Like DSM_SECRET, workers and ssh do not inherit it.
_JOB_PEM = "DSM_SECRET_PEM"


def job_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the TLS variables for all managers of a new cluster.  They may contain a new private key."""
    if not Settings(environ).tls:
        return {}
    if files := Settings(environ).tls_files:
        return {"DSM_TLS": "on", **files}
    from dsm.system.tls.certificates import make_certificate

    return {"DSM_TLS": "on", _JOB_PEM: make_certificate()}


def file_variables(environ: Mapping[str, str], secret_file: str | None, create: bool) -> dict[str, str]:
    """Return the TLS variables for a command whose default certificate is next to its secret file."""
    if not Settings(environ).tls or Settings(environ).tls_files:
        return {}
    if secret_file is None:
        raise UsageError("TLS needs a certificate. Pass --secret-file F to use F.pem, or set DSM_TLS_CERT")
    path = os.path.abspath(os.path.expanduser(secret_file)) + ".pem"
    if not os.path.exists(path):
        if not create:
            raise UsageError(
                f"the TLS certificate {path} does not exist. Copy it from the first node, with mode 0600"
            )
        from dsm.system.tls.certificates import make_certificate

        create_secret_file(path, make_certificate())
    return {"DSM_TLS_CERT": path}


def node_identity(environ: Mapping[str, str]) -> TlsIdentity | None:
    """Return the checked identity of a manager; None without TLS."""
    if not Settings(environ).tls:
        return None
    from dsm.system.tls.native import NodeIdentity

    if pem := environ.get(_JOB_PEM):
        return NodeIdentity.from_text(pem)
    if files := Settings(environ).tls_files:
        return NodeIdentity.from_files(files, is_server=True)
    raise UsageError(
        "DSM_TLS is on, but this node has no certificate, because the first node does not use TLS. Set "
        "DSM_TLS on all hosts"
    )


def lease_identity(
    environ: Mapping[str, str], host: str, is_server: bool, is_required: bool = False
) -> TlsIdentity | None:
    """Return the identity of a lease server at `host`, or of its client; None for plain TCP.

    Clients are not part of a job, so they need files.  `is_required` acts like DSM_TLS=on.
    """
    if not Settings(environ).tls and not is_required:
        return None
    if files := Settings(environ).tls_files:
        from dsm.system.tls.identity import TlsIdentity

        return TlsIdentity.from_files(files, is_server)
    if not is_loopback(host):
        raise UsageError(
            f"cannot {'serve' if is_server else 'use'} leases at {host}: TLS is on, but no certificate is "
            "set. Set DSM_TLS_CERT for the server and its clients, or use 127.0.0.1"
        )
    return None


def check_etcd(url: str) -> None:
    """Refuse an etcd that a node with TLS would have to reach over the network."""
    for endpoint in etcd_endpoints(url):
        if not isinstance(endpoint, str) and not is_loopback(endpoint[0]):
            raise UsageError(
                f"cannot use TLS with etcd at {endpoint[0]}: dsm does not encrypt its connections to etcd. "
                "Run an etcd member or a TLS tunnel on each host, and use --metadata etcd://127.0.0.1:PORT"
            )
