"""Simulates the update protocol: the real C code and the real engine, with modelled workers and barriers.

A node (`node.py`) is deterministic: its state depends only on the inputs that it has had.  `cluster.py`
chooses them at random, and `simulator.exploration.updates` tries all orders.  No load of a program
(`program.py`) races with a store, so each load knows its value in advance.
"""
