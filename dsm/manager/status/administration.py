"""Carries out administrative requests.

The node that receives a request checks its key, and passes it to the coordinator or to the node that it
concerns.  Requests from other nodes need no key, because those nodes have proven that they know the secret.
"""

import hmac
import time
from collections.abc import Callable

from dsm.base.types import RegionInfo
from dsm.errors import AuthenticationError, Status, UsageError
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.waiters import NO_WAITER
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.replication.planning import survives
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.control import Failed
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring import administration as wire
from dsm.system.log import logger
from dsm.system.loop import CallLater
from dsm.system.secret import admin_key

Report = Callable[[wire.Administered | Failed], None]

#: Pages change their owner in steps of this size, so that the node keeps serving faults.  Each step has a
#: timeout.
_STEP_BYTES = 8 << 20
_STEP_PAUSE_S = 0.001
_STEP_TIMEOUT_S = 20.0
_DECIDED = {
    wire.EndLease: "lease {0.id} has ended",
    wire.AddBackup: "node {0.node} is becoming a backup of company {0.company}",
    wire.RemoveBackup: "node {0.node} leaves company {0.company} once the other backups are complete",
}


class AdminRequests:
    """Answers `Administer` requests.  `release` performs a memory release, then calls its argument."""

    def __init__(self, core: Core, pages: PageDriver, release: Callable[[Callable[[], None]], None]) -> None:
        self._core = core
        self._members = core.members
        self._pages = pages
        self._release = release
        #: True once this node is shutting down because it was drained.
        self.drained = False
        self._forwarded = core.fanout(MetaKind.ASK_ACTION, MetaKind.ACTION, self._carry_out)
        core.sessions.on(wire.Administer, self._ask)

    def _ask(self, session: WorkerSession, number: int, body: wire.Administer) -> None:
        members, action = self._members, body.action
        if not hmac.compare_digest(body.key, admin_key(self._core.secret, members.cluster.hex())):
            raise AuthenticationError(
                "cannot administer the cluster: the secret is wrong. Use the contents of the --secret-file "
                "that `dsm run` or `dsm node` was started with"
            )
        logger.info("process %d requests %r", session.pid, action)

        def report(result: wire.Administered | Failed | None) -> None:
            lost = Failed(
                Status.NODE_LOST, "cannot complete the request: the node was lost. See `dsm status`"
            )
            session.answer(number, result or lost)

        if not isinstance(action, wire.NodeAction):
            done = wire.Administered(_DECIDED[type(action)].format(action))
            self._core.coordinator.ask(
                -1, action, lambda reply: report(reply if isinstance(reply, Failed) else done)
            )
        elif action.node == members.node:
            self._carry_out(action, report)
        elif action.node in members.nodes:
            self._forwarded.ask_one(action.node, action, report)
        else:
            raise UsageError(f"node {action.node} is not alive. Choose one of {members.nodes}")

    def _carry_out(self, action: wire.NodeAction, report: Report) -> None:
        if isinstance(action, wire.DrainNode):
            self.drain(report)
            return
        try:
            _HomeMove(action, self._pages, self._core.loop.call_later, report).step()
        except UsageError as error:
            report(Failed(Status.USAGE, str(error)))

    # -- draining ----------------------------------------------------------------------------------------

    def drain(self, report: Report) -> None:
        """Hand over this node's data and stop the node, or report why it must stay."""
        node = self._members.node

        def refuse(reason: str) -> None:
            report(Failed(Status.USAGE, f"cannot drain node {node}: {reason}"))

        def replaced(reply: meta.Reply) -> None:
            if isinstance(reply, Failed):
                report(reply)
            else:
                self._release(leave)  # workers may have exited without releasing their last writes

        def leave() -> None:
            reason = self._reason_to_stay()  # a worker or an array may have been added in the meantime
            if not survives(self._members.group_config, set(self._members.nodes) - {node}):
                reason = "the nodes that were to take its data have died. Check `dsm status`, then try again"
            if reason:
                self._core.coordinator.ask(-1, wire.CancelDrain(), lambda _: refuse(reason))
            else:
                report(wire.Administered(f"node {node} has handed over its data and is shutting down"))
                self.drained = True
                self._core.loop.stop()

        if reason := self._reason_to_stay():
            refuse(reason)
        else:
            self._core.coordinator.ask(-1, wire.DrainNode(node), replaced)

    def _reason_to_stay(self) -> str | None:
        if self._core.sessions.workers:
            pids = ", ".join(str(each.pid) for each in self._core.sessions.workers.values())
            return f"workers are running on it (pid {pids}). Wait until they have finished, or end them"
        for frames in self._pages.frames.values():
            if not frames.region.options.replicas and self._is_needed_for(frames.region):
                return (
                    f"{_label(frames.region)} has no replicas and would lose pages. Destroy it first, or "
                    "create it with replicas=1"
                )
        return None

    def _is_needed_for(self, info: RegionInfo) -> bool:
        """Return whether this node may keep pages or directory entries of a region."""
        node, placement = self._members.node, info.options.home
        if node in ((placement,) if isinstance(placement, int) else info.members):
            return True
        return bool(self._pages.engine.regions[info.region].table.states.any())


class _HomeMove:
    """Makes this node the owner of a range of pages, one step at a time.

    Raises
    ------
    UsageError
        The pages do not exist, or their region is not a "release" one.
    """

    def __init__(
        self, action: wire.MoveHomes, pages: PageDriver, call_later: CallLater, report: Report
    ) -> None:
        region = pages.engine.regions.get(action.region)
        if region is None:
            raise UsageError(
                f"cannot move homes: there is no region {action.region}. `dsm status` lists them"
            )
        info = self._info = pages.frames[action.region].region
        self._failure = f"cannot move the homes of {_label(info)}"
        self._first = self._next = action.page
        self._end = info.pages if action.count is None else action.page + action.count
        if info.options.consistency != "release":
            raise UsageError(f'{self._failure}: homes move only with consistency="release"')
        if not self._first < self._end <= info.pages:
            raise UsageError(f"{self._failure}: invalid range. Choose pages from 0 to {info.pages - 1}")
        self._pages = pages
        self._call_later = call_later
        self._report = report
        self._waiter = NO_WAITER
        self._moved = 0

    def step(self) -> None:
        """Request the next pages, or report the result."""
        pages, info, page = self._pages, self._info, self._next
        if page == self._end:
            count = self._end - self._first
            share = f"{self._moved} of the {count} requested pages of {_label(info)}"
            rest = ". The others are in use or lost" if self._moved < count else ""
            self._report(wire.Administered(f"node {pages.engine.node} is now the home of {share}{rest}"))
        elif info.region not in pages.frames:
            self._report(Failed(Status.CLOSED, f"{self._failure}: it was destroyed"))
        else:
            stop = min(self._end, page + _STEP_BYTES // info.options.page_size)
            self._waiter = pages.waiters.own_waiter(lambda status, _: self._arrived(stop, status))
            self._call_later(_STEP_TIMEOUT_S, lambda: self._expire(page))
            pages.engine.rehome(info.region, page, stop - page, self._waiter, time.monotonic_ns())
            pages.perform()

    def _arrived(self, stop: int, status: int) -> None:
        if status != Status.OK:
            return  # `_expire` reports the failure
        region = self._pages.engine.regions.get(self._info.region)
        if isinstance(region, UpdateRegion):
            self._moved += int(region.owned(slice(self._next, stop)).sum())
        self._next = stop
        self._call_later(_STEP_PAUSE_S, self.step)

    def _expire(self, page: int) -> None:
        if self._next == page:
            self._pages.cancel(self._waiter)
            reason = f"the pages from {page} on did not arrive. Check the nodes with `dsm status`"
            self._report(Failed(Status.PAGE_TIMEOUT, f"{self._failure}: {reason}"))


def _label(region: RegionInfo) -> str:
    return f"region {region.region}" if region.options.name is None else f"array {region.options.name!r}"
