"""Decides who may read the dashboard: the clients that send its token.

Other users can read the command line of the browser that dsm opens.  So the browser gets an *invitation*
instead of the token: an address that leads to the token once, and only for a process of this user.
"""

import hmac
import os
import socket

from dsm.errors import AuthenticationError
from dsm.system.network.tcp_owners import peer_user

INVITATION_PATH = "/open"


class DashboardAccess:
    """The token of a dashboard, and its open invitation."""

    def __init__(self, token: str) -> None:
        self.token = token
        self._invitation: str | None = None

    def check(self, token: str) -> None:
        """Raise `AuthenticationError` unless this is the token."""
        if not _is_equal(token, self.token):
            raise AuthenticationError(
                "cannot show the dashboard: the token is missing or wrong. Open the address that `dsm "
                "dashboard` has printed, or send `Authorization: Bearer TOKEN`"
            )

    def invite(self) -> str:
        """Return the path and query of a new invitation."""
        # Remote clients of this user's own proxy pass the check of the user, but cannot guess this.
        self._invitation = os.urandom(16).hex()
        return f"{INVITATION_PATH}?{self._invitation}"

    def redeem(self, query: str, sock: socket.socket | None) -> str:
        """Return the token in exchange for the invitation, or raise `AuthenticationError`."""
        is_invited = self._invitation is not None and _is_equal(query, self._invitation)
        if not is_invited or sock is None or peer_user(sock) != os.geteuid():
            raise AuthenticationError(
                "cannot open the dashboard: this address works only once, and only for the dashboard's user. "
                "Open the address that `dsm dashboard` has printed"
            )
        self._invitation = None
        return self.token


def _is_equal(given: str, expected: str) -> bool:
    return given.isascii() and hmac.compare_digest(given, expected)
