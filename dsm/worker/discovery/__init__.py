"""How a process finds its node, and how the hosts of a job find each other."""
