"""The simulated network: links with random delays that deliver messages in order.

Messages on different links overtake each other.  A message with pages arrives in two events, its header and
its end, and messages of other links may arrive in between.

* A link that is cut holds its messages back until it works again, as TCP does.
* After the sender has crashed, only a first part of its messages still arrives.  Of a message with pages that
  may be the header alone.
* Sending takes time.  If a frame changes before its last byte has left, the payload is torn: its words become
  `TORN`, and `simulator.truth` reports any node that installs them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from dsm.base.limits import MAX_NODES
from dsm.protocol.coherence.messages import Message
from simulator.truth import TORN
from simulator.world import World


class Transfer:
    """A message with pages in flight."""

    __slots__ = ("accepted", "message", "payload", "receiver", "region", "sender")

    def __init__(self, sender, receiver, message: Message, region) -> None:
        self.sender = sender
        self.receiver = receiver
        self.message = message
        #: The frames of the sender.
        self.region = region
        first = message.page
        self.payload = [list(frame) for frame in region.frames[first : first + message.count]]
        #: Whether the receiver stores the payload directly in its frames.
        self.accepted = False

    def tear(self, page: int) -> None:
        """Note that the frame of `page` has changed before the last byte has left."""
        self.payload[page - self.message.page] = [TORN] * self.region.words

    def leave(self) -> None:
        """Release the frames: the last byte is in the kernel."""
        self.sender.sent(self)


class SimulatedLink:
    """One direction between two nodes."""

    __slots__ = (
        "_arrival",
        "_flying",
        "_free",
        "_held",
        "_left",
        "_stuck",
        "_world",
        "cut",
        "receiver",
        "sender",
    )

    def __init__(self, world: World, sender, receiver) -> None:
        self._world = world
        self.sender = sender
        self.receiver = receiver
        #: When the sender has finished sending the messages so far.
        self._free = 0
        #: When the last byte of the messages so far arrives.
        self._arrival = 0
        #: Arrivals that are scheduled or held back.
        self._flying = 0
        #: After a crash of the sender: how many arrivals may still happen.
        self._left: int | None = None
        self.cut = False
        #: Arrivals held back while the link is cut.
        self._held: list[tuple[Callable[[Any], None], Any]] = []
        #: Transfers whose last byte cannot leave while the link is cut.
        self._stuck: list[Transfer] = []

    def send(self, message: Any) -> None:
        """Send a message without pages."""
        world = self._world
        start = max(world.now, self._free)
        self._free = start + 100
        arrival = max(start + world.flight(), self._arrival + 1)
        self._arrival = arrival
        self._flying += 1
        world.at(arrival, self._arrive, (self.receiver.deliver, (self.sender.number, message)))

    def send_transfer(self, transfer: Transfer) -> None:
        """Send a message with pages, or with changed bytes of pages."""
        world = self._world
        message = transfer.message
        start = max(world.now, self._free)
        sent = start + 200 + int(world.random.random() ** 4 * world.timing.page_high * min(message.count, 8))
        self._free = sent
        header = max(start + world.flight(), self._arrival + 1)
        end = max(sent, header) + world.flight()
        self._arrival = end
        self._flying += 2
        world.at(sent, self._leave, transfer)
        world.at(header, self._arrive, (self.receiver.deliver_header, transfer))
        world.at(end, self._arrive, (self.receiver.deliver_end, transfer))

    def _arrive(self, what: tuple[Callable[[Any], None], Any]) -> None:
        if self.cut:
            self._held.append(what)
            return
        self._flying -= 1
        if self._left is not None:
            if not self._left:
                return
            self._left -= 1
        if not self.receiver.dead:
            what[0](what[1])

    def _leave(self, transfer: Transfer) -> None:
        if self.sender.dead:
            return
        if self.cut and self._world.random.random() < 0.5:
            # The sender's kernel is full, so the payload stays in the frames.
            self._stuck.append(transfer)
        else:
            transfer.leave()

    def repair(self, _: Any = None) -> None:
        """Repair the link: the messages held back arrive in order, before any later ones."""
        self.cut = False
        held, self._held = self._held, []
        for what in held:
            self._arrive(what)
        self.unstick()

    def unstick(self) -> None:
        """Release the frames of transfers that were stuck."""
        stuck, self._stuck = self._stuck, []
        for transfer in stuck:
            if not self.sender.dead:
                transfer.leave()

    def sender_crashed(self) -> None:
        """Let only a random first part of the messages in flight arrive."""
        self._left = self._world.random.randint(0, self._flying)


class SimulatedNetwork:
    """All links.  Each is created when it is first used."""

    def __init__(self, world: World) -> None:
        self.world = world
        #: The numbers that the nodes get, in ascending order.
        self.numbers: Sequence[int] = range(MAX_NODES)
        self.nodes = []
        self._links: dict[tuple[int, int], SimulatedLink] = {}
        #: Called with the number of a node that crashed.
        self.crash_watchers: list[Callable[[int], None]] = []

    def node(self, number: int):
        """Return the node with this number."""
        return self.nodes[self.numbers.index(number)]

    def link(self, sender: int, receiver: int) -> SimulatedLink:
        """Return the link from one node to another."""
        link = self._links.get((sender, receiver))
        if link is None:
            link = self._links[sender, receiver] = SimulatedLink(
                self.world, self.node(sender), self.node(receiver)
            )
        return link

    def reaches(self, number: int) -> bool:
        """Whether a node exists.  A region may name members that have not joined yet."""
        return self.numbers.index(number) < len(self.nodes)

    def crashed(self, number: int) -> None:
        """Lose the last messages of a node that has crashed."""
        for (sender, _), link in self._links.items():
            if sender == number:
                link.sender_crashed()
        for watcher in self.crash_watchers:
            watcher(number)

    def closed(self, sender: int, receiver: int) -> None:
        """Release the frames of transfers on a link that the sender has closed."""
        link = self._links.get((sender, receiver))
        if link is not None:
            link.unstick()

    def send(self, sender: int, receiver: int, message: Any) -> None:
        """Send a message without pages."""
        self.link(sender, receiver).send(message)

    def send_pages(self, sender: int, receiver: int, message: Message, region) -> None:
        """Send a message with pages."""
        link = self.link(sender, receiver)
        link.send_transfer(region.send(link.sender, link.receiver, message))
