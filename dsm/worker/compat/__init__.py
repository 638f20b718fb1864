"""Code that depends on the internals of CPython, numpy or another library."""
