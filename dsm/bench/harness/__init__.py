"""Baselines, and the code that runs and reports benchmarks."""
