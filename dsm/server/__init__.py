"""The lease server, which leases a node's memory to clients over TCP."""

from dsm.server.server import Server

__all__ = ["Server"]
