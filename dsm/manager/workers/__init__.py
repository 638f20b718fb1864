"""The node's workers: their sessions, and the job that they belong to."""
