"""The decisions that one node makes for the cluster: members, ranks, names and leases."""
