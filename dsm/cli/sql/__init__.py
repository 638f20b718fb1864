"""``dsm sql`` and ``dsm pages``."""
