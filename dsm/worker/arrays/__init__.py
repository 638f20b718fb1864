"""Shared arrays, their regions and their pages."""
