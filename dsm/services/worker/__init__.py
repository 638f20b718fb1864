"""The parts of the services that run in a worker."""
