"""Bad certificates and unprotected paths are refused before any connection is made."""

import os
import sys

import pytest
from cryptography import x509

import dsm
from dsm.cli.doctor import command as doctor
from dsm.system.join_token import JoinToken
from dsm.system.tls.settings import check_etcd, file_variables, job_variables, lease_identity, node_identity
from helpers.tls import Authority

ON = {"DSM_TLS": "on"}


def test_bad_settings_are_explained(tmp_path):
    site = Authority(tmp_path)
    good, public = site.issue(), site.issue()
    os.chmod(public["DSM_TLS_KEY"], 0o644)
    for message, variables in {
        "certificate has expired": site.issue(days=-1),
        "certificate is not yet valid": site.issue(days=3),
        "protected by a password": site.issue(password=b"word"),
        "unable to get local issuer": good | {"DSM_TLS_CA": Authority(tmp_path).path},
        "key values mismatch": good | {"DSM_TLS_KEY": site.issue()["DSM_TLS_KEY"]},
        "PEM files that belong together": good | {"DSM_TLS_KEY": __file__},
        "cannot load the TLS authorities": good | {"DSM_TLS_CA": __file__},
        "DSM_TLS_KEY=.* is not a readable file": good | {"DSM_TLS_KEY": str(tmp_path)},
        "chmod o-rw": public,
        "Set DSM_TLS_CERT": {"DSM_TLS_CA": site.path},
        "the first node does not use TLS": ON,
        "must be on or off": {"DSM_TLS": "maybe"},
    }.items():
        with pytest.raises(dsm.UsageError, match=message):
            node_identity(variables)


def test_a_jobs_certificate_is_valid_by_any_clock():
    certificate = x509.load_der_x509_certificate(node_identity(job_variables(ON)).certificate)
    assert (certificate.not_valid_before_utc.year, certificate.not_valid_after_utc.year) == (1970, 9999)


def test_a_join_token_turns_tls_on_and_hides_the_key(monkeypatch):
    monkeypatch.setenv("DSM_TLS", "on")
    sent = JoinToken.create()
    monkeypatch.setenv("DSM_TLS", "off")
    received = JoinToken.decode(sent.encode())
    assert node_identity(received.environment()).certificate == node_identity(dict(sent.tls)).certificate
    assert "KEY" not in f"{received} {received.__rich_repr__()}"


def test_the_doctor_names_the_missing_extra(monkeypatch):
    monkeypatch.setenv("DSM_TLS", "on")
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert "dsm[tls]" in str(list(doctor.findings("tls", doctor.tls)))


def test_only_the_first_node_creates_the_certificate_file(tmp_path):
    secret = str(tmp_path / "secret")
    with pytest.raises(dsm.UsageError, match="Copy it from the first node"):
        file_variables(ON, secret, create=False)
    first = node_identity(file_variables(ON, secret, create=True))
    assert os.stat(secret + ".pem").st_mode & 0o777 == 0o600
    assert node_identity(file_variables(ON, secret, create=False)).certificate == first.certificate


def test_plain_connections_must_stay_on_this_host():
    check_etcd("etcd://127.0.0.1:1,localhost:2")
    assert lease_identity(ON, "::1", is_server=False) is None
    with pytest.raises(dsm.UsageError, match="etcd at beta"):
        check_etcd("etcd://localhost,beta")
    with pytest.raises(dsm.UsageError, match="cannot use leases at beta"):
        lease_identity(ON, "beta", is_server=False)
    with pytest.raises(dsm.UsageError, match="cannot serve leases at beta"):
        lease_identity({}, "beta", is_server=True, is_required=True)
