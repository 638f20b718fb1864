"""Simulates the real coordinator, election and etcd store, with unreliable nodes, links and etcd."""
