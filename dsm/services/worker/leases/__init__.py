"""Leases that a worker maps."""
