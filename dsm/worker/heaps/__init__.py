"""Heaps and their blocks."""
