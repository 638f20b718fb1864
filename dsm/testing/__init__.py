"""Tools for testing programs that use dsm: real clusters of managers and workers on this machine."""

from dsm.testing.cluster import Cluster, Worker, WorkerFailed
from dsm.testing.network import Network
from dsm.testing.starting import ForkServer

__all__ = ["Cluster", "ForkServer", "Network", "Worker", "WorkerFailed"]
