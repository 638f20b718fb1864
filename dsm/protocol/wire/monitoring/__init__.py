"""The messages behind ``dsm status`` and the dashboard."""
