"""The memory and files that hold the node's pages."""
