"""A web page, JSON and Prometheus metrics for a running cluster.  It needs the extra ``dsm[dashboard]``."""
