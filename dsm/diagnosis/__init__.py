"""Finds out why a job is stuck, from the status of its cluster."""
