"""Pages that wait for a backup batch can outlive their region."""

from types import SimpleNamespace
from unittest.mock import Mock

from dsm.manager.pages.driver import PageDriver


def test_pages_of_a_destroyed_region_are_not_sent():
    link = Mock()
    driver = SimpleNamespace(reach={1: link}.get, frames={})
    PageDriver.send_data(driver, 1, SimpleNamespace(region=3), bytes(4096))
    assert link.mock_calls == []
