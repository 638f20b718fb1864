"""Answers `node.page_table()` by collecting what every node knows about a range of pages.

Workers request a long table in parts of at most `MAX_ROWS` rows, so that no step of the loop takes long.
"""

import time
from collections.abc import Callable

from dsm.base.limits import MAX_NODES, MAX_ROWS
from dsm.base.types import RegionInfo
from dsm.errors import ClosedError, UnknownNameError, UsageError, WireError
from dsm.manager.core import Core
from dsm.manager.storage.frames import Frames
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table.rows import parse
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring.status import SilentNode


class PageTableRequests:
    """Answers `GetPages` requests from workers and tools."""

    def __init__(self, core: Core, engine: Engine, frames: dict[int, Frames]) -> None:
        self._members = core.members
        self._engine = engine
        self._frames = frames
        self._fanout = core.fanout(MetaKind.ASK_PAGES, MetaKind.PAGES, self._rows)
        core.sessions.on(control.GetPages, self._ask)

    def _ask(self, session: WorkerSession, number: int, request: control.GetPages) -> None:
        """Answer a request once every node has answered.

        Raises
        ------
        UnknownNameError, ClosedError
            The region does not exist, or was destroyed.
        UsageError
            The range is too long or extends beyond the region.
        """
        region = self._region(request.key)
        page, count = request.page, request.count
        if not (page >= 0 and 0 <= count <= MAX_ROWS and page + count <= region.pages):
            raise UsageError(
                f"cannot show pages {page} to {page + count - 1} of region {region.region}: it has "
                f"{region.pages} pages, and one request can cover at most {MAX_ROWS}"
            )
        if request.nodes is not None and not all(0 <= node < MAX_NODES for node in request.nodes):
            raise UsageError(f"cannot ask nodes {request.nodes[:8]}: node numbers are below {MAX_NODES}")
        wanted = set(self._members.nodes if request.nodes is None else request.nodes)
        alive = wanted.intersection(self._members.nodes) if not count else set()

        def check(answer: meta.PageTablePart) -> None:
            if answer.rows and parse(answer.rows, count) is None:
                raise WireError(
                    f"malformed page table: {len(answer.rows)} bytes cannot hold the rows of {count} pages"
                )

        def gathered(answers: dict[int, meta.PageTablePart], silent: tuple[SilentNode, ...]) -> None:
            rows = {node: answer.rows for node, answer in answers.items() if answer.rows}
            nodes = tuple(sorted(rows.keys() | alive))
            answer = control.PageTableRows(
                region.region,
                region.options.name,
                region.address,
                region.options.page_size,
                region.pages,
                region.options.consistency,
                page,
                count,
                nodes,
                silent,
            )
            session.answer_in_file(number, answer, (rows.get(node, b"") for node in nodes))

        # A request for zero pages returns only the region and the nodes.
        self._fanout.ask(wanted - alive, meta.PageTableQuestion(region.region, page, count), gathered, check)

    def _region(self, key: str | int) -> RegionInfo:
        regions = self._frames
        if isinstance(key, int):
            if key not in regions:
                raise ClosedError(f"no region {key}: it never existed, or was destroyed")
            return regions[key].region
        for frames in regions.values():
            if frames.region.options.name == key:
                return frames.region
        raise UnknownNameError(f"no array or region named {key!r} in this cluster")

    def _rows(self, request: meta.PageTableQuestion, reply: Callable[[meta.PageTablePart], None]) -> None:
        """Answer with this node's rows, or with no rows if the region was destroyed."""
        frames = self._frames.get(request.region)
        if frames is None:
            reply(meta.PageTablePart(b""))
            return
        page, count = request.page, request.count
        if not (page >= 0 and 0 < count <= MAX_ROWS and page + count <= frames.region.pages):
            raise WireError(
                f"invalid range of pages: {count} from page {page}, in a region of {frames.region.pages}"
            )
        rows = self._engine.rows(request.region, page, count, time.monotonic_ns())
        reply(meta.PageTablePart(rows.tobytes()))
