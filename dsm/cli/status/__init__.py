"""``dsm status``."""
