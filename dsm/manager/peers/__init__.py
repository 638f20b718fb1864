"""The connections to other nodes, and the list of living ones."""
