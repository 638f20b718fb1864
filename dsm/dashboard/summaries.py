"""Combines the answers of all nodes into the lists of `dsm.dashboard.model`."""

from collections.abc import Iterable, Sequence

import numpy as np

from dsm.base.types import RegionInfo
from dsm.dashboard.model import CompanyView, HeapView, LockView, PartyView, RegionView
from dsm.protocol.coherence.page_table.rows import LOST_OWNER, UNKNOWN
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.wire.monitoring.observation import MapPart, NodeActivity, Observation
from dsm.protocol.wire.monitoring.status import (
    ClusterStatus,
    PartyStatus,
    company_state,
    own_objects,
    slow_paths,
)


def companies(cluster: ClusterStatus) -> list[CompanyView]:
    """Describe the companies."""
    group_config = cluster.group_config
    return [
        CompanyView(
            it.number,
            company_state(it, group_config),
            it.term,
            it.leader if it.chain else None,
            it.backups,
            it.filling,
        )
        for it in group_config.companies
    ]


def regions(known: Iterable[RegionInfo], parts: Sequence[NodeActivity]) -> list[RegionView]:
    """Describe the regions."""
    slow = slow_paths([part.status for part in parts])
    lines = {it.region: it.created_at for part in parts[::-1] for it in part.status.regions}
    return [
        RegionView(
            it.region,
            it.options.name,
            it.options.use,
            it.options.heap,
            it.options.layout.shape if it.options.layout else None,
            it.options.nbytes,
            it.pages,
            it.options.page_size,
            it.options.consistency,
            it.options.replicas or 0,
            sum(part.resident.get(it.region, 0) for part in parts),
            it.options.writer,
            slow.get(it.region, []),
            lines.get(it.region, it.options.created_at),
        )
        for it in known
    ]


def locks(cluster: ClusterStatus) -> list[LockView]:
    """Describe the synchronization objects."""
    ranks = {(node.node, it.worker): it.rank for node in cluster.nodes for it in node.workers}

    def views(*parties: PartyStatus | None) -> list[PartyView]:
        return [PartyView(it.node, ranks.get((it.node, it.worker)), it.since_s) for it in parties if it]

    objects = {it.object: it for it in own_objects(cluster)}
    return [
        LockView(
            it.name, it.kind, it.home, it.value, it.damaged, views(it.holder, *it.holders), views(*it.waiting)
        )
        for _, it in sorted(objects.items())
    ]


def heaps(known: Iterable[RegionInfo], parts: Sequence[NodeActivity]) -> list[HeapView]:
    """Sum the pools of each heap, and its blocks that have their own region."""
    found: dict[str | None, HeapView] = {}
    for heap, pool in (each for part in parts for each in part.heaps):
        view = found.setdefault(heap.options.name, HeapView(heap.options.name, heap.options.kind))
        view.managed_bytes += pool.managed
        view.used_bytes += pool.used
        view.blocks += pool.in_use
        view.allocations += pool.allocations
        view.frees += pool.frees
    for region in known:
        if region.options.use != "extent" and region.options.heap in found:
            view = found[region.options.heap]
            view.managed_bytes += region.size
            view.used_bytes += region.size
            view.blocks += 1
    return list(found.values())


def owners_and_copies(seen: Observation, cells: int) -> tuple[list[int], list[int]]:
    """Return the owner of each cell of a map, and the number of nodes that have its page."""
    owners, holders = np.full((2, cells), UNKNOWN, np.int16)
    copies, lost = np.zeros(cells, np.uint16), np.zeros(cells, bool)
    for node, part in seen.parts.items():
        if isinstance(part, MapPart) and len(part.owners) == 2 * len(part.present) == 2 * cells:
            named, present = np.frombuffer(part.owners, "<u2"), np.frombuffer(part.present, bool)
            lost |= named >= LOST
            np.copyto(owners, named - 1, where=(named > 0) & (named < LOST))
            holders[present] = node
            copies += present
    holders[lost & (copies == 0)] = LOST_OWNER
    return np.where(owners == UNKNOWN, holders, owners).tolist(), copies.tolist()
