"""Benchmarks of the ways in which programs use arrays."""
