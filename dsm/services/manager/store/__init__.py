"""Runs the store of versioned pages and data objects."""
