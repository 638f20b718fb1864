"""Answers workers' requests about regions and ranges of their pages."""
