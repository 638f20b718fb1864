"""Settings from the environment."""

import pytest

from dsm.base.limits import ADDRESS_HIGH, ADDRESS_LOW, PAGE_TIMEOUT_S
from dsm.base.settings import Settings
from dsm.errors import UsageError


@pytest.mark.parametrize(
    ("text", "seconds"),
    [(None, PAGE_TIMEOUT_S), ("", PAGE_TIMEOUT_S), ("2.5", 2.5), ("0", None), ("inf", None)],
)
def test_page_timeout(text, seconds):
    assert Settings({} if text is None else {"DSM_PAGE_TIMEOUT": text}).page_timeout == seconds


@pytest.mark.parametrize("text", ["soon", "-1", "nan"])
def test_a_page_timeout_that_is_no_time(text):
    with pytest.raises(UsageError, match=f"DSM_PAGE_TIMEOUT is '{text}'"):
        _ = Settings({"DSM_PAGE_TIMEOUT": text}).page_timeout


@pytest.mark.parametrize(
    ("text", "size"), [(None, None), ("", None), ("2G", 2 << 30), ("4096", 4096), ("0", 0)]
)
def test_lease_bytes(text, size):
    assert Settings({} if text is None else {"DSM_LEASE_BYTES": text}).lease_bytes == size


@pytest.mark.parametrize("text", ["much", "-1", "1.5", "2X"])
def test_lease_bytes_that_are_no_size(text):
    with pytest.raises(UsageError, match=f"DSM_LEASE_BYTES is '{text}'"):
        _ = Settings({"DSM_LEASE_BYTES": text}).lease_bytes


@pytest.mark.parametrize(
    ("low", "high", "addresses"),
    [
        ("", "", (ADDRESS_LOW, ADDRESS_HIGH)),
        ("5a0000000000", "", (0x5A00_0000_0000, ADDRESS_HIGH)),
        ("", "6a0000000000", (ADDRESS_LOW, 0x6A00_0000_0000)),
        ("0x5a0000000000", "0x5b0000000000", (0x5A00_0000_0000, 0x5B00_0000_0000)),
    ],
)
def test_one_end_of_the_address_range_is_enough(low, high, addresses):
    assert Settings({"DSM_ADDRESS_LOW": low, "DSM_ADDRESS_HIGH": high}).address_range == addresses


def test_an_empty_address_range_is_refused():
    with pytest.raises(UsageError, match="is empty"):
        _ = Settings({"DSM_ADDRESS_LOW": "5c0000000000", "DSM_ADDRESS_HIGH": "5b0000000000"}).address_range


def test_a_blank_does_not_turn_tls_off():
    with pytest.raises(UsageError, match="on or off"):
        _ = Settings({"DSM_TLS": " "}).tls_switch
