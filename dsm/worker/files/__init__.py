"""`Node.save` and `Node.load`."""
