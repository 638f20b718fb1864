"""Connects a worker to the store, and keeps the memory of the worker's data objects."""
