"""The manager leaves its processor to a woken thread whose page it wants to revoke."""

import time
from unittest import mock

import pytest

from dsm.manager.pages.driver import PageDriver


@pytest.mark.parametrize("unapplied", [set(), {1}])
def test_an_overdue_retry_waits_only_while_a_page_is_not_mapped(unapplied):
    now = time.monotonic_ns()
    engine = mock.Mock(deadline=now, steps=mock.Mock(unmapped=lambda: unapplied))
    driver = mock.Mock(engine=engine, _disk=None, _reclaimer=mock.Mock(has_work=False), backups=None)
    driver.updates.status.has_raced = False
    assert (PageDriver.tick(driver, now) > now) == bool(unapplied)
