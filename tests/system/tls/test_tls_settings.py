"""Which connections use TLS, and how bad certificates are refused before any connection is made."""

import os

import pytest
from cryptography import x509

import dsm
from dsm.cli.doctor import command as doctor
from dsm.system.join_token import JoinToken
from dsm.system.tls.policy import NodePolicy
from helpers.tls import Authority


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
        "must be on or off": {"DSM_TLS": "maybe"},
    }.items():
        with pytest.raises(dsm.UsageError, match=message):
            _ = NodePolicy(variables).identity


def test_a_new_certificate_is_valid_by_any_clock():
    certificate = x509.load_der_x509_certificate(NodePolicy({}).identity.certificate)
    assert (certificate.not_valid_before_utc.year, certificate.not_valid_after_utc.year) == (1970, 9999)


@pytest.mark.parametrize(
    ("variables", "within_a_host", "between_hosts"),
    [
        ({}, False, True),
        ({"DSM_TLS": "on"}, True, True),
        ({"DSM_TLS": "off"}, False, False),
        ({"DSM_TLS_CERT": "site.pem"}, True, True),
        ({"DSM_TLS_CERT": "site.pem", "DSM_TLS": "off"}, False, False),
    ],
)
def test_the_connections_that_use_tls(variables, within_a_host, between_hosts):
    policy = NodePolicy(variables)
    assert (policy.covers(is_local=True), policy.covers(is_local=False)) == (within_a_host, between_hosts)


@pytest.mark.parametrize(
    ("first", "joining", "is_off"),
    [("", "off", False), ("on", "off", False), ("off", "", True), ("off", "on", False)],
)
def test_only_the_first_host_of_a_job_can_turn_tls_off(monkeypatch, first, joining, is_off):
    monkeypatch.setenv("DSM_TLS", first)
    sent = JoinToken.create().encode()
    monkeypatch.setenv("DSM_TLS", joining)
    assert NodePolicy(JoinToken.decode(sent).environment()).is_off == is_off


@pytest.mark.parametrize(("switch", "text"), [("", "on between hosts"), ("off", "plain text")])
def test_the_doctor_reports_the_setting(monkeypatch, switch, text):
    monkeypatch.setenv("DSM_TLS", switch)
    assert text in str(list(doctor.findings("tls", doctor.tls)))
