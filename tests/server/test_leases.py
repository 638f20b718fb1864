"""`ServerLeases` behaves like a simple model, with a clock, ids and memory that belong to the test."""

from itertools import pairwise

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    consumes,
    invariant,
    multiple,
    precondition,
    rule,
)

from dsm.errors import FullError, LeaseExpiredError, NotPermittedError, TooLargeError, UnknownLeaseError
from dsm.server.leases import CleaningError, MovingError, ServerLeases
from helpers.lease_tables import check_table
from helpers.matrix import repeats

BASE, SIZE = 1 << 21, 1 << 16


class Modelled(RuleBasedStateMachine):
    """Every token is tried at any time, and the model predicts the result."""

    tokens = Bundle("tokens")
    transfers = Bundle("transfers")

    def __init__(self):
        super().__init__()
        self.leases = ServerLeases(BASE, SIZE)
        self.memory = bytearray(SIZE)
        self.now = 1000
        self.count = 0
        #: By id: deadline, bytes, address, contents; None: ended.
        self.model = {}
        #: Memory of ended leases that is still being sent: transfers by allocation.
        self.sending = {}

    def _bytes(self, allocation):
        start = allocation.address - BASE
        return memoryview(self.memory)[start : start + allocation.nbytes]

    def _state(self, identity):
        """Return "unknown", "ended", "moving" or "live"."""
        if identity not in self.model:
            return "unknown"
        about = self.model[identity]
        if about is None or about["deadline"] <= self.now:
            return "ended"
        return "moving" if about["moving"] else "live"

    def _find(self, token, write=False):
        """Ask the leases, and check its answer; return the allocation when the model says so, too."""
        identity, key = token
        state = self._state(identity)
        try:
            allocation = self.leases.find(identity + key, self.now, write)
        except UnknownLeaseError:
            assert state == "unknown" or key not in self.model[identity]["keys"]
        except LeaseExpiredError:
            assert state == "ended"
        except MovingError:
            assert state == "moving"
        except NotPermittedError:
            assert write and key == self.model[identity]["keys"][1]
        else:
            about = self.model[identity]
            assert state == "live" and key in about["keys"][: 1 if write else 2]
            assert (allocation.nbytes, allocation.deadline_ms) == (about["nbytes"], about["deadline"])
            return allocation
        return None

    @rule(
        target=tokens,
        nbytes=st.integers(1, SIZE + 1),
        duration=st.integers(1, 500),
        fill=st.binary(min_size=1, max_size=8),
    )
    def lease(self, nbytes, duration, fill):
        self.count += 1
        identity, *keys = (bytes([kind]) * 8 + self.count.to_bytes(8, "big") for kind in (1, 2, 3))
        try:
            allocation = self.leases.lease(self.now, nbytes, duration, identity, *keys)
        except TooLargeError:
            assert nbytes > SIZE
            return multiple()
        except FullError:
            assert not self.leases.cleaning and self.leases.figures()["used"]
            return multiple()
        except CleaningError:
            assert self.leases.cleaning
            return multiple()
        contents = self._bytes(allocation)
        assert not any(contents), "memory is zeroed before it is leased again"
        contents[:] = (fill * nbytes)[:nbytes]
        allocation.written(0, nbytes)
        self.model[identity] = {
            "deadline": self.now + duration, "nbytes": nbytes, "keys": keys, "contents": bytes(contents),
            "allocation": allocation, "moving": False,
        }  # fmt: skip
        return multiple((identity, keys[0]), (identity, keys[1]), (identity, bytes(16)))

    @rule(token=tokens, write=st.booleans())
    def use(self, token, write):
        allocation = self._find(token, write)
        if allocation is not None:
            assert bytes(self._bytes(allocation)) == self.model[token[0]]["contents"]

    @rule(token=tokens)
    def look_up_again(self, token):
        """`readable` and `writable` contain only tokens that the table accepts."""
        writable = self.leases.writable.get(token[0] + token[1])
        readable = self.leases.readable.get(token[0] + token[1])
        assert writable is None or readable is writable
        if readable is not None and self.now < readable.deadline_ms:
            assert self._find(token, write=writable is not None) is readable

    @rule(token=tokens, duration=st.integers(1, 500))
    def renew(self, token, duration):
        if self._find(token, True) is None:
            with pytest.raises((UnknownLeaseError, LeaseExpiredError, NotPermittedError, MovingError)):
                self.leases.renew(token[0] + token[1], self.now, duration)
            return
        self.leases.renew(token[0] + token[1], self.now, duration)
        self.model[token[0]]["deadline"] = self.now + duration

    @rule(token=tokens)
    def release(self, token):
        if self._find(token, True) is None:
            with pytest.raises((UnknownLeaseError, LeaseExpiredError, NotPermittedError, MovingError)):
                self.leases.release(token[0] + token[1], self.now)
            return
        self.leases.release(token[0] + token[1], self.now)
        self.model[token[0]] = None

    @rule(passed=st.integers(0, 400), noticed=st.booleans())
    def time_passes(self, passed, noticed):
        self.now += passed
        if noticed:
            due = [
                identity for identity, about in self.model.items() if about and about["deadline"] <= self.now
            ]
            assert {allocation.id for allocation in self.leases.expire(self.now)} == set(due)
            for identity in due:
                self.model[identity] = None

    @rule(target=transfers, token=tokens)
    def begin_sending(self, token):
        allocation = self._find(token)
        if allocation is None:
            return multiple()
        self.leases.hold(allocation)
        return (allocation, bytes(self._bytes(allocation)))

    @rule(sent=consumes(transfers))
    def end_sending(self, sent):
        allocation, contents = sent
        assert bytes(self._bytes(allocation)) == contents, "nobody else got the memory meanwhile"
        self.leases.let_go(allocation)

    @rule(token=tokens)
    def begin_move(self, token):
        if self._find(token) is None:
            return
        self.leases.begin_move(token[0] + token[1], self.now)
        self.model[token[0]]["moving"] = True

    @rule(moved=st.booleans())
    @precondition(lambda self: any(about and about["moving"] for about in self.model.values()))
    def end_move(self, moved):
        identity = next(identity for identity, about in self.model.items() if about and about["moving"])
        about = self.model[identity]
        self.leases.end_move(about["allocation"], moved)
        about["moving"] = False
        if moved:
            del self.model[identity]

    @rule()
    @precondition(lambda self: self.leases.cleaning)
    def clean(self):
        allocation = self.leases.next_to_clean()
        self._bytes(allocation)[allocation.low : allocation.high] = bytes(allocation.high - allocation.low)
        self.leases.cleaned(allocation)

    @invariant()
    def what_is_remembered_may_be_used(self):
        for remembered in (self.leases.readable, self.leases.writable):
            for token, allocation in remembered.items():
                about = self.model[token[:16]]
                assert about and about["allocation"] is allocation and not about["moving"]
                assert token[16:] in about["keys"][: 1 if remembered is self.leases.writable else 2]

    @invariant()
    def figures_are_true(self):
        check_table(self.leases.table)
        self.leases.pool.check()
        figures = self.leases.figures()
        live = [about for about in self.model.values() if about]
        assert figures["leases"] == len(live)
        assert figures["leased_bytes"] == sum(about["nbytes"] for about in live)
        assert figures["used"] + figures["free"] == SIZE
        assert figures["used"] >= figures["leased_bytes"]
        places = sorted((about["allocation"].address, about["nbytes"]) for about in live)
        for (low, nbytes), (high, _) in pairwise(places):
            assert low + nbytes <= high, "leases never overlap"

    def teardown(self):
        for about in self.model.values():
            if about and about["moving"]:
                self.leases.end_move(about["allocation"], False)
        self.now += 10**6
        self.leases.expire(self.now)


Modelled.TestCase.settings = settings(max_examples=repeats(60), stateful_step_count=40, deadline=None)
TestServerLeases = Modelled.TestCase


def _lease(leases, nbytes, number=1):
    return leases.lease(0, nbytes, 1000, bytes([number]) * 16, b"w" * 16, b"r" * 16)


def test_a_lease_that_expires_while_it_moves_keeps_its_memory_until_the_move_ends():
    leases = ServerLeases(BASE, SIZE)
    allocation = _lease(leases, SIZE)
    leases.begin_move(allocation.id + b"w" * 16, 0)
    assert leases.expire(1000) == [allocation]
    assert leases.next_to_clean() is None
    with pytest.raises(FullError):
        _lease(leases, 1, 2)
    leases.end_move(allocation, moved=True)
    assert leases.next_to_clean() is allocation
    leases.cleaned(allocation)
    assert leases.figures()["used"] == 0
    assert (leases.counts["expired"], leases.counts["moved"]) == (1, 0)
    assert not leases.has(allocation.id), "the cluster knows what has become of it"


def test_a_duplicate_id_takes_no_memory():
    leases = ServerLeases(BASE, SIZE)
    _lease(leases, 100)
    used = leases.figures()["used"]
    with pytest.raises(ValueError, match="already exists"):
        _lease(leases, 100)
    assert leases.figures()["used"] == used
