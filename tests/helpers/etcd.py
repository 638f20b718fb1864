"""Marks tests that need etcd, and reads a cluster's keys."""

import shutil
from base64 import b64decode, b64encode
from contextlib import closing

import pytest

from dsm.system.etcd.client import EtcdClient

needs_etcd = pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd: apt-get install etcd-server")


def call(url, method, body):
    with closing(EtcdClient(url)) as client:
        return client.call(method, body, 60)


def stored(url):
    """Return the value and the lease of each key of all clusters."""
    body = {"key": b64encode(b"/dsm/").decode(), "range_end": b64encode(b"/dsm0").decode()}
    return {
        b64decode(each["key"]).decode(): (b64decode(each.get("value", "")), each.get("lease"))
        for each in call(url, "kv/range", body).get("kvs", ())
    }
