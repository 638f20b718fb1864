"""Pickles single values for other ranks, and notices when one has changed."""
