"""A node rejects invalid messages of the update protocol, and survives valid ones that make no sense."""

import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsm.protocol.wire.updates import UpdateKind
from fuzz.updates import change, count_rejected, message, updates, valid_messages
from helpers.matrix import repeats

MEMBERS = struct.pack("<3Q", 1, 0b11, 0b11)
INVALID = {
    "no kind": message(0),
    "an unknown kind": message(len(UpdateKind) + 1),
    "no pages": message(UpdateKind.JOIN, count=0),
    "a page after the end": message(UpdateKind.MARKER, 8),
    "a range that wraps around": message(UpdateKind.MARKER, 255, count=2),
    "pages of two blocks": message(UpdateKind.JOIN, 1, count=2),
    "a node that cannot exist": message(UpdateKind.JOIN, node=255),
    "a time that would overflow": message(UpdateKind.ACK, time=255),
    "a request for another directory": message(UpdateKind.JOIN, 2),
    "an answer from another directory": message(UpdateKind.MEMBERS, 2, MEMBERS, sender=2),
    "an unexpected payload": message(UpdateKind.LEAVE, payload=b"x"),
    "members without an owner": message(UpdateKind.MEMBERS, 2, MEMBERS[:7]),
    "an owner that cannot exist": message(UpdateKind.MEMBERS, 2, struct.pack("<Q", 1024)),
    "too many members": message(UpdateKind.MEMBERS, 2, MEMBERS + bytes(256)),
    "half a timestamp": message(UpdateKind.CHANGES, 2, bytes(100)),
    "more data than pages": message(UpdateKind.DATA, 2, bytes(4097)),
    "data after the pages": message(UpdateKind.DATA, 2, node=1),
    "data beyond its part": message(UpdateKind.DATA, 2, bytes(4097), node=14),
    "a truncated change": message(UpdateKind.UPDATE, payload=change(0, b"a") + change(0, b"ab")[:-1]),
    "elements of three bytes": message(UpdateKind.UPDATE, payload=change(0, b"a", width=3)),
    "a change after the end": message(UpdateKind.UPDATE, payload=change(0, b"a") + change(8, b"a")),
}


def test_the_seeds_are_valid_and_have_every_kind():
    assert count_rejected(b"".join(valid_messages())) == 0
    assert {it[1] for it in valid_messages()} == set(UpdateKind)


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_message_is_rejected_without_effect(name):
    assert count_rejected(INVALID[name] + b"".join(valid_messages())) == 1


@settings(max_examples=repeats(300))
@given(
    st.lists(
        st.tuples(st.sampled_from(valid_messages()), st.integers(0, 8), st.integers(0, 127)), max_size=40
    )
)
def test_plausible_messages_in_any_order_do_not_crash_a_node(edits):
    """Each message has one field changed."""
    updates(
        b"".join(it[:at] + bytes([value if at == 2 else value % 4]) + it[at + 1 :] for it, at, value in edits)
    )
