"""A blocking client for the JSON gateway of etcd 3.4 and later."""

import contextlib
import http.client
import json
import socket
from base64 import b64decode, b64encode
from collections.abc import Iterator
from typing import Any

from dsm.base.parsers import etcd_endpoints
from dsm.errors import NodeLostError

#: The timeout starts short, to get past a dead endpoint quickly, and doubles whenever all have timed out.
_FIRST_TIMEOUT_S = 1.0
_LAST_TIMEOUT_S = 8.0
_CHECK_TIMEOUT_S = 3.0
#: The most keys in one reply.  The gateway of etcd up to 3.4.16 refuses replies above 4 MiB.
PAGE_KEYS = 512


class _ReplyTooLargeError(OSError):
    """The endpoint works, but the reply exceeds the limit of its gateway."""


class EtcdClient:
    """A connection to one of etcd's endpoints at a time, for one thread.

    A request that fails raises `OSError`, and the next request goes to the next endpoint.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self._endpoints = etcd_endpoints(url)
        #: The index of the endpoint in use.
        self.endpoint = 0
        self._timeout_s = _FIRST_TIMEOUT_S
        self._connection: http.client.HTTPConnection | None = None
        self._connected = 0

    def check(self) -> None:
        """Find an endpoint that answers; raise `NodeLostError` if all are unreachable."""
        for _ in self._endpoints:
            try:
                self.call("kv/range", {"key": "AA=="}, _CHECK_TIMEOUT_S)
                return
            except OSError as error:
                reason = error.strerror or str(error)
        raise NodeLostError(
            f"cannot use etcd at {self.url}: {reason}. Start etcd 3.4 or later there, or correct "
            "--metadata or DSM_METADATA."
        )

    def call(self, method: str, body: object, timeout_s: float | None = None) -> dict[str, Any]:
        """Send a request, such as ``kv/txn``, and return the answer."""
        with self._exchange(method, body, timeout_s or self._timeout_s) as response:
            answer = _parse(response.read())
        self._timeout_s = max(_FIRST_TIMEOUT_S, self._timeout_s * 0.9)
        return answer

    def read_pages(self, page: dict[str, Any], range_end: str, revision: str) -> Iterator[dict[str, str]]:
        """Yield the entries of a range's first `page`, and then read the others at the same `revision`."""
        yield from page.get("kvs", ())
        body: dict[str, Any] = {"range_end": range_end, "revision": revision, "limit": PAGE_KEYS}
        while page.get("more"):
            body["key"] = b64encode(b64decode(page["kvs"][-1]["key"]) + b"\0").decode()
            try:
                page = self.call("kv/range", body)
            except _ReplyTooLargeError:  # a request can limit only the number of keys, not their size
                if body["limit"] == 1:
                    raise
                body["limit"] //= 2
            else:
                yield from page.get("kvs", ())

    def stream(self, method: str, body: object, silence_s: float) -> Iterator[dict[str, Any]]:
        """Send a request, and yield its answers until none has come for `silence_s`."""
        with self._exchange(method, body, silence_s) as response, contextlib.suppress(TimeoutError):
            yield from map(_parse, response)
        self.close()

    def close(self) -> None:
        """Close the connection.  The next request opens a new one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    @contextlib.contextmanager
    def _exchange(self, method: str, body: object, timeout_s: float) -> Iterator[http.client.HTTPResponse]:
        try:
            connection = self._connect(timeout_s)
            connection.request("POST", f"/v3/{method}", json.dumps(body).encode())
            with connection.getresponse() as response:
                yield response
        except _ReplyTooLargeError:
            raise
        except (OSError, ValueError, http.client.HTTPException) as error:
            self.close()
            self.endpoint = (self.endpoint + 1) % len(self._endpoints)
            if isinstance(error, TimeoutError):
                self._timeout_s = min(_LAST_TIMEOUT_S, self._timeout_s * 2 ** (1 / len(self._endpoints)))
            if isinstance(error, OSError):
                raise
            raise OSError("the answer is incomplete or not from etcd") from None

    def _connect(self, timeout_s: float) -> http.client.HTTPConnection:
        if self._connection is None or self._connection.sock is None or self._connected != self.endpoint:
            self.close()
            self._connected = self.endpoint
            endpoint = self._endpoints[self.endpoint]
            if isinstance(endpoint, str):
                self._connection = http.client.HTTPConnection("localhost")
                self._connection.sock = socket.socket(socket.AF_UNIX)
                self._connection.sock.settimeout(timeout_s)
                self._connection.sock.connect(endpoint)
            else:
                self._connection = http.client.HTTPConnection(*endpoint, timeout=timeout_s)
                self._connection.connect()
        self._connection.sock.settimeout(timeout_s)
        return self._connection


def _parse(text: bytes) -> dict[str, Any]:
    answer = json.loads(text)
    if not isinstance(answer, dict):
        raise ValueError(answer)
    if "header" not in answer and "result" not in answer:
        message = str(answer.get("message", answer))[:200]
        raise _ReplyTooLargeError(message) if "message larger than max" in message else OSError(message)
    return answer
