"""`connect` and `LeaseClient`: the blocking client for leases, versioned pages and data objects."""

from dsm.base.public import public
from dsm.base.units import Duration
from dsm.client.blocking import LeaseCalls
from dsm.client.connection import Secret, ServerConnection
from dsm.services.store.objects.calls import ObjectCalls
from dsm.services.store.pages.blocking import PageCalls
from dsm.services.store.session import StoreClient


@public
def connect(
    address: str | None = None, *, secret: Secret = None, timeout: Duration | None = 30.0
) -> LeaseClient:
    """Connect to a lease server.

    Parameters
    ----------
    address : str, optional
        ``HOST:PORT``, as in ``"127.0.0.1:7412"`` or ``"[::1]:7412"``.  Default: DSM_SERVER or, if that is not
        set, port 7412 on this machine.
    secret : str, bytes or False, optional
        The server's secret.  Default: DSM_SECRET, or the contents of the file DSM_SECRET_FILE.  A client
        with a secret refuses a server that does not ask for one; pass False to use no secret.
    timeout : float, str, timedelta or None, default 30.0
        How many seconds to wait for an unresponsive server, or None to wait forever.

    Returns
    -------
    LeaseClient
        A connected client, which is also a context manager.

    Raises
    ------
    NodeLostError
        No server answers at the address.
    AuthenticationError
        The secrets differ, only one side has one, a server without one belongs to another user, or TLS fails.
    WaitTimeoutError
        The server did not answer in time.
    UsageError
        An argument is invalid.

    Examples
    --------
    >>> with dsm.connect("127.0.0.1:7412") as client:  # doctest: +SKIP
    ...     with client.lease("1K", "60s") as lease:
    ...         lease.set(b"hello")
    ...         print(lease.get(0, 5), lease.token)
    """
    return LeaseClient(ServerConnection.from_options(address, secret, timeout))


@public
class LeaseClient(LeaseCalls, PageCalls, ObjectCalls):
    """A persistent connection to a lease server, as returned by `connect`.

    Threads may share a client, but they take turns.  `clone` returns a client with its own connection.  A
    signal handler or ``__del__`` method that interrupts a call may close the client, but must use a clone to
    send requests.  Otherwise, it gets a `UsageError`.

    If the connection breaks, the next call reconnects.  A call that was in progress is retried once
    if its request did not reach the server, or if repeating it does no harm (get, set, renew and all
    queries).  `lease` and `release` raise `NodeLostError` instead, because they may already have taken
    effect.
    """

    def __init__(self, connection: ServerConnection, store: StoreClient | None = None) -> None:
        super().__init__(connection)
        self._store = (store or StoreClient(connection.dial_store, connection.timeout)).used_by(self)

    def clone(self) -> LeaseClient:
        """Return a client of the same server with its own connection, for another thread."""
        return LeaseClient(self._connection.clone(), self._store)

    def close(self) -> None:
        """Close the connection.  Leases remain until they expire.  Calling this again has no effect."""
        self._store.close(self)
        super().close()
        self._local_copies.close()
