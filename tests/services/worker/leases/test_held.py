"""What a process knows of the ends of leases, in which order."""

from dsm.services.worker.leases.held import HeldLeases


class Regions:
    """Regions of which closing one takes as long as the test likes."""

    def __init__(self):
        self.drop = lambda number: None


def test_a_lease_whose_memory_was_freed_has_expired():
    regions, known = Regions(), []
    book = HeldLeases(None, regions)
    held = book.add(7, "lease", 0)
    book._callbacks.call = lambda callback, lease: known.append((lease, regions.drop is None))
    book.on_end(held, print, "asked before")

    def drop(number):
        assert number == 7
        known.append(("ended", held.ended))  # who sees that reads what is still mapped
        book.on_end(held, print, "asked meanwhile")
        regions.drop = None

    regions.drop = drop
    book.end(7)
    book.on_end(held, print, "asked after")
    assert held.ended
    assert known == [
        ("ended", False), ("asked before", True), ("asked meanwhile", True), ("asked after", True)
    ]  # fmt: skip
