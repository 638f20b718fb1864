"""Companies, and the messages that carry a leader's changes to its backups."""

from enum import IntEnum
from typing import NamedTuple

import msgspec

#: The leader of a company that lost its leader and all its complete backups.
NO_LEADER = -1


class Company(msgspec.Struct, frozen=True):
    """The nodes that keep one node's directories, objects and pools, even after that node has died."""

    #: The number of the node that founded the company by joining the cluster.
    number: int
    leader: int
    #: Increases whenever `chain` or `backups` changes.
    term: int = 1
    #: Nodes that have a complete copy, in the order in which they would take over.
    backups: tuple[int, ...] = ()
    #: Nodes that should be the backups.  The others in `backups` leave once these are complete.
    wanted: tuple[int, ...] = ()
    #: Nodes that an administrator has added as further backups, or has removed.
    added: tuple[int, ...] = ()
    barred: tuple[int, ...] = ()

    @property
    def filling(self) -> tuple[int, ...]:
        """New backups, which cannot take over yet."""
        return tuple(node for node in self.wanted if node not in self.backups)

    @property
    def chain(self) -> tuple[int, ...]:
        """All members, in the order in which they receive changes."""
        return () if self.leader == NO_LEADER else (self.leader, *self.backups, *self.filling)


class GroupConfig(msgspec.Struct, frozen=True):
    """All companies of a cluster.  A cluster without replicas has none."""

    #: How many backups each company should have.
    replicas: int = 0
    companies: tuple[Company, ...] = ()
    #: Nodes that are about to leave, and therefore do not become backups.
    draining: tuple[int, ...] = ()

    @property
    def nodes(self) -> list[int]:
        """The live nodes.  A node leads its own company for as long as it lives."""
        return [each.number for each in self.companies if each.leader == each.number]


class Topic(IntEnum):
    """The service that a change belongs to.  After a takeover, services resume in this order."""

    PAGES = 2
    SYNC = 3
    HEAPS = 4
    STORE = 5


class ChainKind(IntEnum):
    """Kinds of messages between neighbours in a company's chain."""

    #: A change, which every backup applies.
    CHANGE = 1
    #: New backups start here, with an empty copy, and skip all earlier entries.
    BEGIN_FILL = 2
    #: A part of the leader's state, which only new backups apply.
    FILL = 3
    #: Towards the leader: all members have the entries up to `position`.
    SAFE = 4


class ChainMessage(NamedTuple):
    """An entry of a company's log, or an acknowledgement."""

    kind: int
    company: int
    term: int
    #: Position in the log, starting at 1.
    position: int
    topic: int = 0
    payload: bytes = b""
