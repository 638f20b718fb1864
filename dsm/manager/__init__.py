"""The manager of a node: one process that fetches pages, with one event loop for all its work.

Each package is one feature.  `manager` puts them together.
"""
