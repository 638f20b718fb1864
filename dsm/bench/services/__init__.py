"""Benchmarks of heaps, leases, versioned pages and data objects."""
