"""The pools from which heaps allocate blocks."""
