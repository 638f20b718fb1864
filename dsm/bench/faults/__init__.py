"""Benchmarks of moving pages between nodes."""
