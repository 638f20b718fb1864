"""``dsm dashboard``: a web page, JSON and Prometheus metrics for a running cluster.

============  ========================================================================================
`command`     options and startup; the only module that must work without the extra ``dsm[dashboard]``
`web`         HTTP routes and their checks
`monitor`     decides when to ask the cluster, and remembers what the nodes do not
`contact`     sends requests to any local manager of the cluster
`bouncing`    finds the pages that bounce between nodes
`summaries`   combines the answers of the nodes
`model`       the JSON documents, from which `openapi` and `metrics` are derived
static/       the page
============  ========================================================================================
"""
