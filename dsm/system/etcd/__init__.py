"""A client for etcd, and a private server for the nodes of one host."""
