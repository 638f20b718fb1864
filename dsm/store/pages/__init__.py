"""Versioned pages and transactions."""
