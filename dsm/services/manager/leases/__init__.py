"""Mapped leases: the coordinator's table, and each node's requests to it."""
