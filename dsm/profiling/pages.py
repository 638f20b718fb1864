"""Finds out why a line waits for pages.  The first rule that fits decides."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable

from dsm.profiling.costs import JobCosts, SiteCost
from dsm.profiling.diagnosis import Diagnosis
from dsm.protocol.wire.monitoring.profile import USAGE_CELLS, ArrayRecording, SampledPage, Site

#: A rank's first read and first write of a page are unavoidable.
_FIRST_FAULTS = 2
#: Fewer faults show no pattern.
_MIN_SCATTERED = 64
#: The share of an array that one node must have written first to count as its holder.
_HELD_SHARE = 0.9

_EXCHANGE = (
    "compute in private arrays, and combine them less often, with node.allreduce() or node.allgather()"
)
_PRODUCED = Diagnosis("true sharing", "one node keeps writing pages that another one reads", _EXCHANGE)
_CONTENDED = Diagnosis("true sharing", "several nodes keep writing the same bytes", _EXCHANGE)
_SCATTERED_READS = Diagnosis(
    "scattered reads",
    "scattered reads fetch pages for a few bytes each",
    "collect the indices, and read all rows with one node.take(array, indices)",
)
_SCATTERED_WRITES = Diagnosis(
    "scattered writes",
    "scattered writes wait for the nodes that have their pages",
    "collect the changes, and send them with one node.add_at(array, indices, values)",
)


class PageAnalysis:
    """Explains the sites of the kind "access"."""

    def __init__(self, job: JobCosts) -> None:
        self._job = job
        #: Page -> the sampled write faults of each site and node.
        self._writes: dict[int, list[tuple[Site, int, SampledPage]]] = defaultdict(list)
        for cost in job.sites.values():
            for recording, total in cost.parts:
                for page in total.pages:
                    if page.writes:
                        self._writes[page.key].append((cost.site, recording.node, page))

    def explain(self, cost: SiteCost) -> Diagnosis:
        """Return the main cause of a site's waits."""
        arrays = self._job.arrays.get(cost.site.target, {})
        if len(self._job.recordings) == 1:
            return Diagnosis("first use", "the first access to a page allocates or maps it")
        if not arrays and not cost.count:  # only pages that move in every step arrive before their faults
            return _PRODUCED
        may_be_scattered = cost.count >= _MIN_SCATTERED and cost.share_of("hot_s") < 0.5
        scattered = _SCATTERED_WRITES if cost.share_of("write_s") > 0.2 else _SCATTERED_READS
        if cost.share_of("indexed_s") > 0.5 or (may_be_scattered and self._is_random(cost)):
            return scattered
        if diagnosis := self._explain_writers(cost, arrays):
            return diagnosis
        if may_be_scattered and cost.share_of("jump_s") > 0.6:
            return scattered
        repeated_s = _seconds(cost, lambda page: page.faults > _FIRST_FAULTS)
        if cost.share_of("hot_s") > 0.3 or repeated_s > 0.4 * _seconds(cost, lambda page: True):
            return _PRODUCED
        if (holder := self._find_holder(cost, arrays)) is not None:
            return Diagnosis(
                "one holder",
                f"node {holder} wrote all the data, so the others must fetch it",
                "let each rank initialize the part that it uses, as in array[node.part(array)] = ...",
            )
        return Diagnosis("first use", "the first access to a page allocates or fetches it")

    def _is_random(self, cost: SiteCost) -> bool:
        """In a random order, every second fault goes to a lower page."""
        return cost.share_of("backward_s") > 0.25 and cost.share_of("jump_s") > 0.6

    def _explain_writers(self, cost: SiteCost, arrays: dict[int, ArrayRecording]) -> Diagnosis | None:
        """Compare where several nodes begin to write in the site's pages.

        Blocks of an array share a page at each border.  These matter only if they take much of the time.
        """
        keys = {page.key for _, total in cost.parts for page in total.pages}
        offsets = {key: found for key in keys if len(found := self._first_written(key, cost.site)) > 1}
        written = {page.key for _, total in cost.parts for page in total.pages if page.writes}
        borders = len({recording.node for recording, _ in cost.parts}) - 1
        are_many = len(written & offsets.keys()) > borders + 1 or 2 * len(offsets) > len(keys)
        shared_s = _seconds(cost, lambda page: page.key in offsets)
        if not are_many and 3 * shared_s < cost.seconds:
            return None
        apart = {key for key, found in offsets.items() if 2 * len(set(found)) > len(found)}
        if 2 * _seconds(cost, lambda page: page.key in apart) > shared_s:
            explanation = "nodes write different bytes of the same pages"
            return Diagnosis("false sharing", explanation, _separate(next(iter(arrays.values()), None)))
        return _CONTENDED

    def _first_written(self, key: int, site: Site) -> list[int]:
        """Return an offset for each node that writes to a page.  Another line may only initialize it."""
        offsets: dict[int, int] = {}
        for writer, node, page in self._writes.get(key, ()):
            if writer == site or page.writes > _FIRST_FAULTS:
                offsets[node] = min(page.first_written, offsets.get(node, page.first_written))
        return list(offsets.values())

    def _find_holder(self, cost: SiteCost, arrays: dict[int, ArrayRecording]) -> int | None:
        """Return the node that alone initialized nearly all of an array, if mostly others wait at a site."""
        writers = [(it.written_at, node) for node, it in arrays.items() if it.written_at and it.is_array]
        if not writers:
            return None
        _, node = min(writers)
        array, sites = arrays[node], next(it.sites for it in self._job.recordings if it.node == node)
        initializer = self._job.sites.get(sites[array.initializer or 0])
        if initializer and any(recording.node != node for recording, _ in initializer.parts):
            return None
        held = int.from_bytes(array.initialized).bit_count() / min(array.pages, USAGE_CELLS)
        own_s = sum(total.seconds for recording, total in cost.parts if recording.node == node)
        return node if held >= _HELD_SHARE and 2 * own_s < cost.seconds else None


def _seconds(cost: SiteCost, condition: Callable[[SampledPage], bool]) -> float:
    """Return the time of the sampled pages that meet a condition."""
    return sum(page.seconds for _, total in cost.parts for page in total.pages if condition(page))


def _separate(array: ArrayRecording | None) -> str:
    """Return the remedy for false sharing, without the options that the array has or cannot have."""
    options = []
    if array and array.is_array and array.shape and array.order == "C" and not array.has_aligned_rows:
        rows_per_page = array.shape[0] / array.pages
        if rows_per_page <= 8 or array.shape[0] <= USAGE_CELLS:  # otherwise, the padding would be excessive
            name = json.dumps(array.name, ensure_ascii=False) if array.name[0] != "(" else "None"
            options.append(f'node.array({name}, ..., align="rows")')
    if not options:
        options.append("give each rank whole pages with node.part(array)")
    if not array or array.consistency == "sequential":
        options.append('consistency="release"')
    return " or ".join(options)
