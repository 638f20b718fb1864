"""Exhaustive exploration: every interleaving of a small case, where the simulator samples large ones.

============  ===========================================================================================
`search`      visits all states of any world, and reports the shortest trace to a violation
`sequential`  the world of the sequential engine: one page, a few nodes and a few operations
`engines`     the real engine of that world, as a state machine with immutable states
`updates`     the world of the update protocol: a small program on the real C code
============  ===========================================================================================
"""
