"""Creates the groups of a process, beginning with the job, and closes them again."""

import contextlib
import functools
import numbers
import os
import weakref
from collections.abc import Container
from typing import Any

import numpy as np

from dsm.base import arguments
from dsm.base.limits import MAX_COLLECTIVE_RANKS
from dsm.base.types import GROUP_PREFIX
from dsm.base.units import Duration
from dsm.errors import DSMError, LimitError, UsageError
from dsm.protocol.wire import control
from dsm.worker.collectives.operations import Collectives, Process
from dsm.worker.collectives.rounds import RanksLostError, Rounds
from dsm.worker.runtime.attachment import HOW_TO_START, Attachment
from dsm.worker.synchronization import Atomic
from dsm.worker.synchronization.barriers import Barriers, GroupBarriers
from dsm.worker.synchronization.table import ObjectTable

_CALL = "split()"


class Groups:
    """The groups of one attachment."""

    def __init__(self, attachment: Attachment, objects: ObjectTable, barriers: Barriers) -> None:
        if attachment.job_size is None and attachment.size != 1:
            raise UsageError(f"cannot call a collective operation: the job's size is unknown. {HOW_TO_START}")
        size = attachment.job_size or 1
        if size > MAX_COLLECTIVE_RANKS:
            raise LimitError(
                f"cannot call a collective operation: the job has more than {MAX_COLLECTIVE_RANKS} ranks. "
                "Use shared arrays and barriers"
            )
        if size > 1 and attachment.attached.shares_rank:
            raise UsageError(
                f"cannot call a collective operation: rank {attachment.rank} belongs to another process, "
                "such as this one's parent. Call it there, and run one job at a time on a node"
            )
        self._objects, self._process = objects, Process(attachment)
        self.job = Collectives(
            self._process, barriers, attachment.rank if size > 1 else 0, tuple(range(size))
        )
        #: The other groups.  The next `split` closes unused ones; a finalizer would swallow Ctrl-C.
        self._split: dict[weakref.ref[Collectives], tuple[Rounds, Barriers, list[Atomic]]] = {}

    def split(
        self, parent: Collectives, color: Any, key: Any, timeout: Duration | None, suffix: str = ""
    ) -> Collectives | None:
        """See `Group.split`.  `suffix` ends the name of the group's barrier."""
        try:
            wish = None if color is None else (_plain_color(color), _plain_key(key, parent.rank))
        except UsageError as error:
            parent.refuse(_CALL, error, timeout)
        return parent.run(functools.partial(self._try_split, parent, suffix), _CALL, wish, None, timeout)

    def _try_split(
        self, parent: Collectives, suffix: str, call: str, wish: Any, _: object, deadline: float
    ) -> Collectives | None:
        """The second round ends only once every rank has joined its group, or reports why one could not."""
        self._close_unused()
        name = f"{GROUP_PREFIX}{self._process.attachment.node_id}.{os.urandom(8).hex()}{suffix}"
        wishes = parent.exchange(call, wish and (*wish, name), parent.rounds.room, deadline)
        ranks, group = parent.rounds.ranks, None
        if wish:
            alike = [
                (it[1], rank, it[2])
                for rank, it in zip(ranks, wishes, strict=True)
                if it and it[0] == wish[0]
            ]
            _, members, names = zip(*sorted(alike), strict=True)
            with parent.reporting(call, deadline):
                job_ranks = tuple(parent.job_ranks[rank] for rank in members)
                group = self._join(names[0], members.index(parent.rank), job_ranks)
        if len(parent.rounds.meet(call, None, deadline)) != len(ranks):
            raise RanksLostError
        return group

    def _join(self, name: str, rank: int, job_ranks: tuple[int, ...]) -> Collectives:
        opened = self._objects.request(control.OpenSync("barrier", name, len(job_ranks)))
        barriers = GroupBarriers(self._objects, self._process.attachment, opened, job_ranks)
        barriers.returned_ranks = self.job.barriers.returned_ranks
        group = Collectives(self._process, barriers, rank, job_ranks)
        self._split[weakref.ref(group)] = group.rounds, barriers, [] if rank else group.atomics
        barriers.open(None, None).join(rank, job_ranks[rank])
        return group

    def _close_unused(self) -> None:
        for unused in [each for each in self._split if each() is None]:
            rounds, barriers, atomics = self._split.pop(unused)
            rounds.disconnect()
            barriers.clear()
            for atomic in atomics:
                with contextlib.suppress(DSMError):  # its home may have died
                    atomic.destroy()
        self._objects.report_closed()

    def repair(self, spared: Container[Collectives]) -> None:
        """Call `Barriers.repair` for the job and its groups.  All ranks must do so."""
        for group in [self.job, *(reference() for reference in self._split)]:
            if group and group not in spared:
                group.barriers.repair(is_first_rank=group.rank == 0)

    def close(self) -> None:
        """Close all groups.  A thread that is still using channels closes them itself when its call fails."""
        for rounds in self._clear():
            if not self._process.is_in_call:
                rounds.disconnect()

    def abandon(self) -> None:
        """See `Channels.abandon`."""
        for rounds in self._clear():
            rounds.abandon()

    def _clear(self) -> list[Rounds]:
        for _, barriers, _ in self._split.values():
            barriers.clear()
        return [self.job.rounds, *(rounds for rounds, *_ in self._split.values())]


def _plain_color(color: Any) -> Any:
    """Return a color that equals its copies on other ranks."""
    if isinstance(color, tuple):
        return tuple(each if each is None else _plain_color(each) for each in color)
    if isinstance(color, numbers.Real | np.bool_ | str | bytes) and color == color:
        return color.item() if isinstance(color, np.generic) else color
    raise UsageError(
        f"color is {arguments.short_repr(color)}. Pass a number, a string, a tuple of them, or None"
    )


def _plain_key(key: Any, rank: int) -> Any:
    if key is None:
        return rank
    if isinstance(key, numbers.Real | np.bool_) and key == key:
        return key.item() if isinstance(key, np.generic) else key
    raise UsageError(f"key is {arguments.short_repr(key)}. Pass a number, or None to keep the order")
