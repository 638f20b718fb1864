"""The process around a parallel call: its modules, settings, random generators and log records."""
