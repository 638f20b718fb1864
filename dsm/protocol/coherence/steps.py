"""One node's state of the protocol with one writer, whose steps are in C (``sequential/sequential.h``).

Its inbox also orders the messages that Python handles, so that none can overtake another.
"""

import struct
from collections.abc import Callable
from typing import Any

from msgspec.structs import astuple

from dsm._native import ffi, lib
from dsm.base.limits import HOLD_NS, HOLD_WAIT_MAX_NS, READ_RETRY_NS, UNAPPLIED_MAX_NS
from dsm.protocol.coherence.messages import Message
from dsm.protocol.coherence.page_table.states import TRANSITIONS, next_states

#: A `struct dsm_page_message`.
_MESSAGE = struct.Struct("IIQIIIIQ")
_TRANSITIONS = [next_states(event) for event in TRANSITIONS]


def message_of(native: Any) -> Message:
    """Convert a `struct dsm_page_message`."""
    return Message(*_MESSAGE.unpack(ffi.buffer(ffi.addressof(native))))


def to_native(message: Message) -> Any:
    """Return a pointer to a new `struct dsm_page_message`."""
    return ffi.new("struct dsm_page_message *", astuple(message))


def check_sender(message: Message, sender: int) -> str | None:
    """Return why a message that must name its sender is invalid; None if it is valid."""
    wrong = lib.dsm_check_sender(sender, to_native(message))
    return str(ffi.string(wrong), "ascii").format(sender=sender, node=message.node) if wrong else None


def elements(items: Any) -> list[Any]:
    """Return the elements of one of C's lists.  They are valid until the next step."""
    return list(items.at[0 : items.count]) if items.count else []


@ffi.def_extern(error=False)  # type: ignore[untyped-decorator]
def dsm_perform_in_python(_protocol: Any, effect: Any) -> bool:
    """Pass an effect to its region.  An exception cannot pass through C, so `Steps` raises it later."""
    if not effect.region or effect.kind >= lib.DSM_DO_ASK_ADVICE:
        return False
    region = ffi.from_handle(effect.region.context)
    try:
        return bool(region.performers[effect.kind](message_of(effect.message), effect.argument))
    except Exception as error:
        region.steps.error = error
        return False


class Steps:
    """Owns the `struct dsm_sequential` of a node."""

    def __init__(self, node: int) -> None:
        fields = {
            "perform": lib.dsm_perform_in_python,
            "node": node,
            "transitions": _TRANSITIONS,
            "hold_ns": HOLD_NS,
            "unmapped_ns": UNAPPLIED_MAX_NS,
            "kept_ns": HOLD_WAIT_MAX_NS,
            "retry_ns": READ_RETRY_NS,
        }
        self.native = ffi.gc(ffi.new("struct dsm_sequential *", fields), lib.dsm_sequential_free)
        self._decisions = self.native.decisions
        #: The exception of an effect.
        self.error: Exception | None = None

    # -- the inbox ---------------------------------------------------------------------------------------

    def post(self, message: Message) -> None:
        """Add a message for a role of this node."""
        lib.dsm_post_message(self.native, [astuple(message)])

    def advance(self) -> list[Message]:
        """Handle messages until there are some for Python, and return those."""
        lib.dsm_sequential_advance(self.native)
        if self.error:
            raise self.error
        decisions = list(map(message_of, elements(self._decisions)))
        self._decisions.count = 0
        return decisions

    def inbox(self) -> list[Message]:
        """Return the messages that are waiting, oldest first."""
        return list(map(message_of, elements(self.native.inbox)))

    def drop(self, is_obsolete: Callable[[Message], bool]) -> None:
        """Remove messages from the inbox."""
        inbox = self.native.inbox
        kept = [astuple(message) for message in self.inbox() if not is_obsolete(message)]
        if kept:
            inbox.at[0 : len(kept)] = kept
        inbox.count = len(kept)

    def recent(self) -> list[Message]:
        """Return the latest messages, oldest first."""
        ring, end = self.native.recent, self.native.posted
        return [message_of(ring[number % len(ring)]) for number in range(max(0, end - len(ring)), end)]

    # -- hold times --------------------------------------------------------------------------------------

    def unmapped(self) -> set[int]:
        """Return the waiters that were woken, and are not known to have mapped their pages."""
        return {it.waiter for it in elements(self.native.holds) if it.state == lib.DSM_HOLD_GRANTED}

    def mapped(self, waiter: int, now: int) -> None:
        """Start the hold time of the page that a woken thread has mapped."""
        lib.dsm_start_hold(self.native, waiter, now)
