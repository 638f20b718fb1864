"""Pipelines: several GETs and SETs in one round trip.

This module collects the requests, divides them into batches, and distributes the results.
"""

from collections.abc import Sequence
from typing import Any, Final

from dsm.client.connection import ServerConnection
from dsm.client.lease import ClientLease
from dsm.client.protocol import Buffer, Reply, Request
from dsm.errors import DSMError, UsageError
from dsm.services.protocol.wire.lease_service import REPLY_BYTES, REQUEST_BYTES, LeaseOp

_GET = LeaseOp.GET
#: Maximum size of a batch in bytes, in either direction.  A larger request is sent on its own.
_BATCH_BYTES: Final = 1024 * 1024


class Result[T]:
    """The result of a request in a pipeline."""

    __slots__ = ("_error", "_value", "done")

    def __init__(self) -> None:
        self.done = False
        self._value: Any = None
        self._error: BaseException | None = None

    def result(self) -> T:
        """Return the result, or raise the request's error.

        Raises
        ------
        UsageError
            The pipeline has not been sent yet.
        """
        if not self.done:
            raise UsageError("this request has not been sent yet. Leave the pipeline's with block first")
        if self._error is not None:
            raise self._error
        value: T = self._value
        return value


class Pipeline:
    """Collects requests, and sends them together at the end of its ``with`` block.

    After the block, every `Result` is done.  If a request fails, the others are still carried out, and the
    block then raises the first error.

    Examples
    --------
    >>> with client.pipeline() as pipeline:  # doctest: +SKIP
    ...     results = [pipeline.get(lease, 4096 * i, 4096) for i in range(64)]
    >>> pages = [each.result() for each in results]  # doctest: +SKIP
    """

    def __init__(self, connection: ServerConnection) -> None:
        self._connection = connection
        self._requests: list[Request] = []
        self._results: list[Result[Any]] = []

    def get(self, lease: ClientLease, offset: int = 0, n: int | None = None) -> Result[bytes]:
        """Queue a read from the lease; see `RemoteLease.get`."""
        return self._add(_checked(lease)._get_request(offset, n))

    def set(self, lease: ClientLease, data: Buffer, offset: int = 0) -> Result[None]:
        """Queue a write of `data`, which must not change before the block ends; see `RemoteLease.set`."""
        return self._add(_checked(lease)._set_request(data, offset))

    def _add(self, request: Request) -> Result[Any]:
        result: Result[Any] = Result()
        self._requests.append(request)
        self._results.append(result)
        return result

    def __len__(self) -> int:
        return len(self._requests)

    def execute(self) -> None:
        """Send the collected requests and wait for all results.  The pipeline is empty afterwards.

        Raises
        ------
        DSMError
            A request failed or the connection broke.  The first error is raised after all requests are done.
        """
        requests, results = self._requests, self._results
        self._requests, self._results = [], []
        start = 0
        while start < len(requests):
            end = _batch_end(requests, start)
            try:
                self._send(requests[start:end], results[start:end])
            except BaseException as error:  # including exceptions from signal handlers
                for result in results[start:]:
                    if not result.done:
                        result._error, result.done = error, True
                raise
            start = end
        for result in results:
            if result._error is not None:
                raise result._error

    def _send(self, requests: list[Request], results: list[Result[Any]]) -> None:
        replies: Sequence[Reply | DSMError]
        if len(requests) == 1:  # a single request may be large, and `ask` does not copy it
            try:
                replies = [self._connection.ask(*requests[0])]
            except DSMError as error:
                replies = [error]
        else:
            replies = self._connection.exchange(requests)
        for request, result, reply in zip(requests, results, replies, strict=True):
            if isinstance(reply, DSMError):
                result._error = reply
            elif request[0] == _GET:
                result._value = reply[0]
            result.done = True

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.execute()


def _batch_end(requests: list[Request], start: int) -> int:
    """Return the end of the batch that begins at `start`."""
    outgoing = incoming = 0
    for i in range(start, len(requests)):
        _, _, _, _, data, limit = requests[i]
        outgoing += REQUEST_BYTES + len(data)
        incoming += REPLY_BYTES + limit
        if i > start and max(outgoing, incoming) > _BATCH_BYTES:
            return i
    return len(requests)


def _checked(lease: Any) -> ClientLease:
    if not isinstance(lease, ClientLease):
        raise UsageError(
            f"a pipeline cannot use a {type(lease).__name__} as a lease. Pass a lease that client.lease() or "
            "client.open() returned. If you have a token, open it first"
        )
    return lease
