"""The parts of the services that run in a node's manager."""
