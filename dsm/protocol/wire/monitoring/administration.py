"""Administrative requests.  The dashboard accepts the same types as JSON."""

from typing import Annotated

import msgspec

from dsm.base.limits import MAX_NODES
from dsm.protocol.wire.monitoring.observation import Index

NodeNumber = Annotated[int, msgspec.Meta(ge=0, lt=MAX_NODES)]


class DrainNode(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Hand a node's data over to other nodes, then shut the node down."""

    node: NodeNumber


class CancelDrain(msgspec.Struct, frozen=True, tag=True):
    """Tells the coordinator that the sending node has to stay after all."""


class MoveHomes(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Make a node the owner of `count` pages of a region, by default all from `page` on."""

    region: Index
    node: NodeNumber
    page: Index = 0
    count: Index | None = None


class EndLease(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """End a mapped lease and free its memory."""

    id: Annotated[str, msgspec.Meta(max_length=64)]


class AddBackup(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Make a node a further backup of a company."""

    company: NodeNumber
    node: NodeNumber


class RemoveBackup(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Remove a backup from a company, once any replacement is complete."""

    company: NodeNumber
    node: NodeNumber


#: Actions that the named node carries out, and actions that need a decision by the coordinator.
NodeAction = DrainNode | MoveHomes
CoordinatorAction = DrainNode | EndLease | AddBackup | RemoveBackup
AdminAction = NodeAction | CoordinatorAction


class Administer(msgspec.Struct, frozen=True, tag=True):
    """Carry out an action; allowed before `Attach`.  Answer: `Administered`."""

    action: AdminAction
    #: From `dsm.system.secret.admin_key`.
    key: bytes


class Administered(msgspec.Struct, frozen=True, tag=True):
    """The action was carried out."""

    message: str
