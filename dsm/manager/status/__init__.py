"""Reports on the node: status, statistics, hints and the dashboard's requests."""
