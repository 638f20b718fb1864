"""Checkpoints on disk, as docs/internals/checkpoint-format.md specifies them."""
