"""Connects the coherence protocol to frames, workers and links."""
