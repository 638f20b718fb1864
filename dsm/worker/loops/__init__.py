"""Parallel calls in a serial program: rank 0 sends a function to the other ranks, and all of them call it."""
