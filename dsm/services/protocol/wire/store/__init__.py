"""The messages about versioned pages and data objects."""
