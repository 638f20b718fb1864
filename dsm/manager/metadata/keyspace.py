"""One cluster's keys in etcd, and the threads that access them so that the manager's loop never blocks.

The keys start with ``/dsm/CLUSTER/`` and belong to one etcd lease, which every node renews.  So etcd deletes
them after the last node has died.  etcd sees their values only in encrypted form.
"""

import contextlib
import fcntl
import os
import queue
import socket
import threading
import time
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from dsm.base.parsers import etcd_endpoints
from dsm.errors import NodeLostError
from dsm.manager.metadata.election import REPORTS
from dsm.manager.metadata.journal import HEAD, Entries, EtcdRequest, Head, head_of
from dsm.manager.metadata.sealing import ValueSeal
from dsm.system.etcd.client import PAGE_KEYS, EtcdClient
from dsm.system.log import logger
from dsm.system.loop import Loop

LEASE_S = 60
_RENEW_S = 10.0
_RETRY_S = 0.05
_CLOSE_S = 0.5
#: A survey and a write can be in flight together.
_SENDERS = 2

_Answered = Callable[[Entries | None], None]


class Keyspace:
    """A node's access to its cluster's keys.

    Raises
    ------
    NodeLostError
        etcd does not answer.
    """

    def __init__(self, loop: Loop, url: str, cluster: bytes, secret: bytes) -> None:
        self._seal = ValueSeal(secret, cluster)
        self._loop = loop
        self.url = url
        self._prefix = f"/dsm/{cluster.hex()}/"
        self._lease = str(int.from_bytes(cluster[:7], "big") + 1)
        #: For blocking requests at the start and the end.  All threads follow its choice of endpoint.
        self._client = EtcdClient(url)
        self._client.check()
        self._requests: queue.SimpleQueue[tuple[EtcdRequest, _Answered] | None] = queue.SimpleQueue()
        self._results: deque[Callable[[], None]] = deque()
        self._closed = threading.Event()
        self._resources = contextlib.ExitStack()
        self._doorbell, self._ringer = map(self._resources.enter_context, socket.socketpair())
        self._endpoints = etcd_endpoints(url)
        self._failures = 0
        #: Why etcd is unreachable; empty while it answers.
        self.trouble = ""
        if isinstance(path := self._endpoints[0], str):
            with contextlib.suppress(OSError):  # a private etcd runs for as long as its directory is locked
                directory = os.open(os.path.dirname(path), os.O_RDONLY)
                self._resources.callback(os.close, directory)
                fcntl.flock(directory, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def read_head(self, timeout_s: float) -> Head:
        """Return the head.  This blocks, and raises `NodeLostError` if etcd does not answer."""
        try:
            return head_of(self._execute(self._client, EtcdRequest(HEAD, {}), timeout_s))
        except OSError as error:
            raise NodeLostError(f"cannot read from etcd at {self.url}: {error}. Try again.") from None

    def start(self, on_report: Callable[[], None]) -> None:
        """Start the threads.  The loop calls `on_report` whenever a node may have reported a lost link."""
        self._client.close()
        self._loop.watch(self._doorbell.fileno(), self._deliver)
        threading.Thread(target=self._watch, args=(on_report,), name="dsm-etcd-watch", daemon=True).start()
        for _ in range(_SENDERS):
            threading.Thread(target=self._serve, name="dsm-etcd", daemon=True).start()

    def send(self, request: EtcdRequest, then: _Answered) -> None:
        """Send a request in the background; see `SendToEtcd`."""
        self._requests.put((request, then))

    def close(self, gone: set[int]) -> None:
        """Stop the threads, and delete the keys if all members are among the nodes that are `gone`."""
        self._closed.set()
        for _ in range(_SENDERS):
            self._requests.put(None)
        with contextlib.suppress(OSError, NodeLostError):  # the lease expires anyway
            members = self.read_head(_CLOSE_S).members
            if members and gone.issuperset(members):
                self._client.call("lease/revoke", {"ID": self._lease}, _CLOSE_S)
        self._client.close()
        self._loop.unwatch(self._doorbell.fileno())
        self._resources.close()

    def _deliver(self, _events: int) -> None:
        for _ in self._doorbell.recv(64):
            self._results.popleft()()

    def _succeeded(self, then: _Answered, entries: Entries) -> None:
        if self.trouble:
            logger.warning("etcd answers again")
        self._failures, self.trouble = 0, ""
        then(entries)

    def _failed(self, then: _Answered, reason: str) -> None:
        self._failures += 1
        if self._failures > len(self._endpoints) and not self.trouble:
            self.trouble = f"cannot reach etcd at {self.url}: {reason}"
            logger.warning("%s. Running work continues; changes of members and names wait.", self.trouble)
        self._loop.call_later(_RETRY_S, lambda: then(None))

    # -- in the threads ----------------------------------------------------------------------------------

    def _post(self, callback: Callable[[], None]) -> None:
        self._results.append(callback)
        with contextlib.suppress(OSError):  # the node is shutting down
            self._ringer.send(b"!")

    def _serve(self) -> None:
        with contextlib.closing(EtcdClient(self.url)) as client:
            for request, then in iter(self._requests.get, None):
                client.endpoint = self._client.endpoint
                try:
                    self._post(partial(self._succeeded, then, self._execute(client, request)))
                except OSError as error:
                    self._client.endpoint = client.endpoint
                    self._post(partial(self._failed, then, error.strerror or str(error)))

    def _watch(self, on_report: Callable[[], None]) -> None:
        """Renew the lease, and watch the reports in between."""
        with contextlib.closing(EtcdClient(self.url)) as client:
            while not self._closed.wait(_RETRY_S):
                client.endpoint = self._client.endpoint
                with contextlib.suppress(OSError):  # the regular surveys report an outage
                    client.call("lease/keepalive", {"ID": self._lease})
                    renewal = time.monotonic() + _RENEW_S
                    for _ in client.stream("watch", {"create_request": self._range(REPORTS)}, _RENEW_S):
                        self._post(on_report)
                        if time.monotonic() > renewal:  # frequent reports would keep the stream open
                            client.close()
                            break

    def _execute(self, client: EtcdClient, request: EtcdRequest, timeout_s: float | None = None) -> Entries:
        compare: dict[str, Any]
        if request.expected is None:
            compare = {"target": "VERSION", "result": "GREATER", "version": 0}
        elif request.expected.serial:
            head = self._value(HEAD, request.expected.encode())
            compare = {"target": "VALUE", "result": "EQUAL", "value": head}
        else:
            compare = {"target": "VERSION", "result": "EQUAL", "version": 0}
            if "grantedTTL" not in client.call("lease/timetolive", {"ID": self._lease}):
                client.call("lease/grant", {"ID": self._lease, "TTL": LEASE_S})
        keys = self._range(request.read)
        # The transaction's own reply must fit.  Only a read of all keys includes data, which can be large.
        read = {"request_range": {**keys, "limit": PAGE_KEYS if request.read else 1}}
        body = {
            "compare": [{"key": self._key(HEAD), **compare}],
            "success": [*(self._write(key, value) for key, value in request.writes.items()), read],
            "failure": [read],
        }
        answer = client.call("kv/txn", body, timeout_s)
        first = answer["responses"][-1]["response_range"]
        found = client.read_pages(first, keys["range_end"], answer["header"]["revision"])
        sealed = {
            b64decode(each["key"]).decode(errors="replace").removeprefix(self._prefix): each.get("value", "")
            for each in found
        }
        return {key: self._seal.unseal(key, b64decode(value)) for key, value in sealed.items()}

    def _write(self, key: str, value: bytes | None) -> dict[str, Any]:
        if value is None:
            return {"request_delete_range": {"key": self._key(key)}}
        return {
            "request_put": {"key": self._key(key), "value": self._value(key, value), "lease": self._lease}
        }

    def _range(self, prefix: str) -> dict[str, str]:
        return {"key": self._key(prefix), "range_end": self._key(prefix + "\x7f")}

    def _value(self, key: str, value: bytes) -> str:
        return _text(self._seal.seal(key, value))

    def _key(self, key: str) -> str:
        return _text((self._prefix + key).encode())


def _text(data: bytes) -> str:
    return b64encode(data).decode()
