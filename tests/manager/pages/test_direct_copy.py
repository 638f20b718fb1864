"""A borrower gets the contents that the frames had when they were lent, or loses the link."""

import os
import resource
from types import SimpleNamespace

import msgspec
import pytest

from dsm.base.limits import ADDRESS_LOW, LOAN_MIN_BYTES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import WireError
from dsm.manager.pages.direct_copy import FrameLoans
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.messages import Kind, Message
from dsm.protocol.wire.header import check, unpack, unpack_coherence
from dsm.protocol.wire.memory.direct_copy import ENTRIES, FrameOffer
from dsm.system.processes import proc

FIRST, COUNT = 3, LOAN_MIN_BYTES // 4096
CONTENTS = b"".join(bytes([page + 1]) * 4096 for page in range(COUNT))


class End:
    """A node with one region.  It is also the node's link, which keeps messages until the peer reads them."""

    node = 0

    def __init__(self):
        self.frames = Frames(RegionInfo(1, RegionOptions(nbytes=1 << 20), ADDRESS_LOW, (0, 1)))
        self.regions = {1: self.frames}
        self.wanted = [(FIRST, COUNT)]
        self.loans = FrameLoans(self.regions, True, self.copy)
        self.sent, self.timers = [], []
        self.traffic = SimpleNamespace(bytes_in=0, bytes_out=0)
        self.loop = SimpleNamespace(call_later=lambda _, then: self.timers.append(then))

    def send(self, header, payload=b""):
        check(unpack(header))
        self.sent.append([unpack(header), payload])

    def flush(self):
        pass

    def copy(self, link, fields):
        self.loans.copy(link, unpack_coherence(fields), self.wanted)

    def lend(self, count=COUNT):
        return self.loans.lend(self, Message(Kind.DATA, 1, FIRST, count, 7, 1), 1)

    def read(self, peer):
        while peer.sent:
            self.loans.receive(self, *peer.sent.pop(0))

    def contents(self):
        return bytes(self.frames.view(FIRST, COUNT))

    def overwrite(self):
        self.loans.recall(self.frames, FIRST + 1, 1)
        self.frames.write(FIRST + 1, bytes(4096))

    def destroy(self):
        if self.regions:
            self.loans.drop_region(self.regions.pop(1))
            assert self.frames.close()

    def disconnect(self):
        self.loans.link_lost(self)


@pytest.fixture
def offered(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1 << 20, 1 << 20))
    before = proc.descriptors("self")
    ends = End(), End()
    ends[0].frames.write(FIRST, CONTENTS)
    assert not ends[0].lend()
    yield ends
    for end in ends:
        end.disconnect()
        end.destroy()
    assert not [name for name in proc.descriptors("self") - before if "memfd" in name]


@pytest.fixture
def lent(offered):
    lender, borrower = offered
    borrower.read(lender)
    lender.read(borrower)
    assert lender.lend()
    return offered


def during_the_copy(borrower, action):
    """Run `action` after the borrower's first check of the loan, and before it reads the frames."""

    def read_file(*arguments):
        del borrower.frames.read_file
        action()
        return borrower.frames.read_file(*arguments)

    borrower.frames.read_file = read_file


@pytest.mark.parametrize("recalled", [False, True])
def test_only_the_wanted_pages_are_copied(lent, recalled):
    lender, borrower = lent
    borrower.wanted = [(FIRST + 1, COUNT - 2)]
    if recalled:
        lender.overwrite()
    borrower.read(lender)
    assert borrower.contents() == bytes(4096) + CONTENTS[4096:-4096] + bytes(4096)


@pytest.mark.parametrize("change", [End.overwrite, End.destroy])
def test_a_change_during_the_copy_is_not_seen(lent, change):
    lender, borrower = lent
    during_the_copy(borrower, lambda: change(lender))
    borrower.read(lender)
    assert borrower.contents() == CONTENTS


def test_a_lost_link_cancels_a_loan_that_is_being_copied(lent):
    lender, borrower = lent
    during_the_copy(borrower, lender.disconnect)
    with pytest.raises(WireError, match="closed the connection"):
        borrower.read(lender)


def test_a_stopped_borrower_gets_payloads_until_it_has_returned_its_loans(lent):
    lender, borrower = lent
    assert [lender.lend() for _ in range(ENTRIES)] == [True] * (ENTRIES - 1) + [False]
    lender.overwrite()
    borrower.read(lender)
    assert borrower.contents() == CONTENTS
    assert lender.lend()
    borrower.read(lender)
    assert borrower.contents() == lender.contents() != CONTENTS


def test_saved_pages_are_freed_once_the_loan_is_returned(lent):
    lender, borrower = lent
    lender.overwrite()
    borrower.destroy()
    borrower.read(lender)
    lender.timers.pop()()
    assert os.fstat(lender.loans._lenders[lender].fd).st_blocks * 512 < LOAN_MIN_BYTES
    assert not lender.timers


def test_a_short_run_is_not_lent(lent):
    assert not lent[0].lend(COUNT - 1)


@pytest.mark.parametrize("wrong", [{"pid": 1 << 30}, {"token": "other"}, {"frames_fd": 1}])
def test_an_offer_from_another_host_is_ignored(offered, wrong):
    lender, borrower = offered
    offer = msgspec.msgpack.decode(lender.sent[0][1], type=FrameOffer)
    lender.sent[0][1] = msgspec.msgpack.encode(msgspec.structs.replace(offer, **wrong))
    borrower.read(lender)
    assert not lender.lend()
    assert borrower.sent == lender.sent == []


@pytest.mark.parametrize(
    ("module", "name", "value"),
    [(os, "geteuid", os.geteuid() + 1), (proc, "in_other_network", True), (resource, "getrlimit", (8, 8))],
    ids=["other user", "other network", "few descriptors"],
)
def test_an_offer_is_ignored(offered, monkeypatch, module, name, value):
    lender, borrower = offered
    with monkeypatch.context() as patch:
        patch.setattr(module, name, lambda *_: value)
        borrower.read(lender)
    assert borrower.sent == []


def test_a_malformed_offer_is_refused(offered):
    lender, borrower = offered
    lender.sent[0][1] = b"\x91"
    with pytest.raises(WireError, match="malformed OFFER"):
        borrower.read(lender)


def test_a_loan_without_an_accepted_offer_is_refused(lent):
    lender, _ = lent
    with pytest.raises(WireError, match="accepted no offer"):
        lender.read(lender)
