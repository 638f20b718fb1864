"""A manager serves only its own user."""

import logging
import os
import socket
from unittest.mock import Mock

from dsm.manager.workers.session import Sessions


def test_the_status_request_of_another_user_is_refused_without_a_warning(monkeypatch, caplog):
    log = Mock()
    sessions = Sessions(Mock(), Mock(), "@unused", log, Mock())
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(os, "geteuid", Mock(return_value=os.geteuid() + 1))
    with ours, theirs, caplog.at_level(logging.INFO):
        sessions._begin(ours)
        assert theirs.recv(1, socket.MSG_DONTWAIT) == b""
    assert not log.warn.called and not caplog.records
