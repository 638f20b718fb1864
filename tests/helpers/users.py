"""Sockets that belong to another user of this host."""

import contextlib
import ctypes
import os

import pytest

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@contextlib.contextmanager
def sockets_of_another_user():
    """Give the sockets that this thread creates or accepts to the user nobody."""
    setfsuid = ctypes.CDLL(None).setfsuid
    setfsuid(NOBODY)
    try:
        if setfsuid(NOBODY) != NOBODY:
            pytest.skip("this user namespace has no other user")
        yield
    finally:
        setfsuid(0)
