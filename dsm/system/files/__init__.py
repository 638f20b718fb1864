"""Spill files, checkpoints on disk, and the atomic replacement of a file."""
