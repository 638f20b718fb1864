import pytest

from helpers.hosts import private_hosts


@pytest.fixture
def hosts():
    """The hosts alpha and beta."""
    with private_hosts() as hosts:
        yield hosts


@pytest.fixture
def lossy_hosts():
    """The hosts alpha and beta, with a round trip of 2 ms and 1% packet loss."""
    with private_hosts(latency_s=0.001, loss=0.01) as hosts:
        yield hosts
