"""Keeps the other ranks' copy of all that a parallel call can reach up to date."""
