"""A worker's connection to its manager, its threads, and the errors of failed accesses."""
