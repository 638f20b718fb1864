"""Lets pages with `release` consistency survive the loss of nodes."""
