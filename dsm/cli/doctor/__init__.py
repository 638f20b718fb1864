"""``dsm doctor``."""
