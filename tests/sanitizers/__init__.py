"""Runs the C code that reads a peer's bytes under ASan and UBSan (docs/internals/testing.md)."""
