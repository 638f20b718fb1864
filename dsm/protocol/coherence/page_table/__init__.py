"""A node's record of each page: its state, directory node, copyset and counters."""
