"""Simulates the update protocol: the real C code and the real engine, with modelled workers and barriers.

A node (`node.py`) is deterministic: its state depends only on the inputs that it has had.  `cluster.py` chooses
them at random, and `exploration.py` tries all orders.  Programs (`program.py`) are free of data races, so each
load knows its value in advance.
"""
