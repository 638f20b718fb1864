"""Finds out why a line waits for pages.  The first rule that fits decides."""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Callable

from dsm.base import fast_paths
from dsm.profiling.costs import JobCosts, SiteCost
from dsm.profiling.model import Diagnosis
from dsm.protocol.wire.monitoring.profile import KEY_BITS, USAGE_CELLS, ArrayRecording, SampledPage, Site

#: A rank's first read and first write of a page are unavoidable.
_FIRST_FAULTS = 2
#: Fewer faults show no pattern.
_MIN_SCATTERED = 64
#: Writes to a page are random if at most one in so many is at the lowest offset.
_VARIED_WRITES = 6
#: The share of an array that one node must have written first to count as its holder.
_HELD_SHARE = 0.9
#: The share of a line's cells that several writers must use for it to count as sharing.
_SHARED_CELLS = 0.75

_PRODUCED = Diagnosis(
    "true sharing",
    "one node keeps writing pages that another one reads",
    "read the other ranks' data less often, or read less of it",
)
_APART = Diagnosis("false sharing", "nodes write different bytes of the same pages")
_CONTENDED = Diagnosis(
    "true sharing",
    "several nodes keep writing the same bytes",
    "add up in private arrays, and combine them with node.allreduce()",
)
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
#: Plans and announcements hide most of these waits, unless they are off.
_PREFETCHABLE = _PRODUCED, _SCATTERED_READS, _SCATTERED_WRITES
_BY_ROWS = 'give each rank whole rows or, to divide by columns, create the array with order="F"'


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
        pattern = self._explain_pattern(cost, arrays)
        obstacles = fast_paths.by_cost(it for array in arrays.values() for it in array.obstacles)
        obstacle = next(filter(fast_paths.prevents_prefetching, obstacles), None)
        if obstacle is None or pattern not in _PREFETCHABLE:
            return pattern
        remedy = f"{fast_paths.remedy_for(obstacle)}; or else {pattern.remedy}"
        return Diagnosis("slow path", f"the array has {fast_paths.explain(obstacle)}", remedy)

    def _explain_pattern(self, cost: SiteCost, arrays: dict[int, ArrayRecording]) -> Diagnosis:
        if len(self._job.recordings) == 1 and self._job.recordings[0].is_alone:
            return Diagnosis("first use", "the first access to a page allocates or maps it")
        if not arrays and not cost.count:  # only pages that move in every step arrive before their faults
            return _PRODUCED._replace(explanation="pages move between nodes at each of these calls")
        may_be_scattered = cost.count >= _MIN_SCATTERED and cost.share_of("hot_s") < 0.5
        scattered = _SCATTERED_WRITES if cost.share_of("write_s") else _SCATTERED_READS
        if _is_random(cost):
            return scattered
        if diagnosis := self._explain_writers(cost, arrays):
            return diagnosis
        if self._has_several_writers(cost, arrays):
            return _APART._replace(remedy=_separate(next(iter(arrays.values()))))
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

    def _explain_writers(self, cost: SiteCost, arrays: dict[int, ArrayRecording]) -> Diagnosis | None:
        """Compare where several nodes begin to write in the site's pages.

        Blocks of an array share a page at each border.  These matter only if they take much of the time.
        """
        keys = {page.key for _, total in cost.parts for page in total.pages}
        shared = {key: found for key in keys if len(found := self._lowest_writes(key, cost.site)) > 1}
        written = {page.key for _, total in cost.parts for page in total.pages if page.writes}
        borders = len({recording.node for recording, _ in cost.parts}) - 1
        are_many = len(written & shared.keys()) > borders + 1 or 2 * len(shared) > len(keys)
        shared_s = _seconds(cost, lambda page: page.key in shared)
        if not are_many and 3 * shared_s < cost.seconds:
            return None
        array = next(iter(arrays.values()), None)
        remedy = _BY_ROWS if array and _shares_rows(array, shared) else _separate(array)
        apart = _APART._replace(remedy=remedy)
        verdicts = {key: _explain_overlap(writes) or apart for key, writes in shared.items()}
        return max(
            (_CONTENDED, _SCATTERED_WRITES, apart),
            key=lambda diagnosis: _seconds(cost, lambda page: verdicts.get(page.key) is diagnosis),
        )

    def _has_several_writers(self, cost: SiteCost, arrays: dict[int, ArrayRecording]) -> bool:
        """Return whether several nodes update the same parts of a `release` array, all in this one line.

        Such pages fault only once, and a read can make them writable, so the samples may show no two writers.
        """
        if any(
            it.kind == "access" and it.target == cost.site.target and it != cost.site
            for it in self._job.sites
        ):
            return False
        once = twice = 0
        for array in arrays.values():
            if array.is_array and array.consistency == "release" and array.written_at:
                cells = int.from_bytes(array.read) | int.from_bytes(array.written)
                once, twice = once | cells, twice | once & cells
        return twice.bit_count() > max(_MIN_SCATTERED, _SHARED_CELLS * once.bit_count())

    def _lowest_writes(self, key: int, site: Site) -> list[SampledPage]:
        """Return each node's lowest writes to a page, in order.  Another line may only initialize it."""
        lowest: dict[int, SampledPage] = {}
        for writer, node, page in sorted(self._writes.get(key, ()), key=lambda it: it[2].first_written):
            if writer == site or page.writes > _FIRST_FAULTS:
                lowest.setdefault(node, page)
        return list(lowest.values())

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


def _is_random(cost: SiteCost) -> bool:
    """Return whether a site uses fancy indices, or faults in a random order."""
    indexed = cost.share_of("indexed_s")
    if indexed > 0.05 and indexed + cost.share_of("jump_s") > 0.5:  # announced pages may leave again
        return True
    # Every second random fault goes to a lower page.  Pages that a plan fetches show no order.
    return cost.count >= _MIN_SCATTERED and 2 * cost.share_of("backward_s") > max(
        0.15, 0.4 * (1 - cost.share_of("hot_s"))
    )


def _seconds(cost: SiteCost, condition: Callable[[SampledPage], bool]) -> float:
    """Return the time of the sampled pages that meet a condition."""
    return sum(page.seconds for _, total in cost.parts for page in total.pages if condition(page))


def _explain_overlap(writes: list[SampledPage]) -> Diagnosis | None:
    """Explain the nodes' writes to one page, unless they seem to be to different bytes."""
    if 2 * len({it.first_written for it in writes}) <= len(writes):
        return _CONTENDED
    # Interleaved slices overlap too, but each one keeps beginning at the same byte.
    overlap = any(low.last_written >= high.first_written for low, high in itertools.pairwise(writes))
    vary = sum(it.writes for it in writes) >= _VARIED_WRITES * sum(it.first_writes for it in writes)
    return _SCATTERED_WRITES if overlap and vary else None


def _shares_rows(array: ArrayRecording, shared: dict[int, list[SampledPage]]) -> bool:
    """Return whether different nodes often write to the same row of a matrix."""
    if not array.shape or len(array.shape) < 2 or array.order != "C" or not array.nbytes:
        return False
    row_bytes, split = array.nbytes // array.shape[0], 0
    for key, writes in shared.items():
        start = key % (1 << KEY_BITS) * array.page_size
        split += len({(start + it.first_written) // row_bytes for it in writes}) < len(writes)
    return 4 * split >= len(shared)


def _separate(array: ArrayRecording | None) -> str:
    """Return the remedy for false sharing, without the options that the array has or cannot have."""
    options = []
    if array and array.is_array and array.shape and array.order == "C" and not array.has_aligned_rows:
        rows_per_page = array.shape[0] / array.pages
        if rows_per_page <= 8 or array.shape[0] <= USAGE_CELLS:  # otherwise, the padding would be excessive
            name = json.dumps(array.name, ensure_ascii=False) if array.name[0] != "(" else "None"
            options.append(f'node.array({name}, ..., align="rows")')
    if array and not array.is_array and array.name.startswith("(heap "):
        options.append(f"give each rank its own block from heap.alloc(..., align={array.page_size})")
    if not options:
        options.append("give each rank whole pages with node.part(array)")
    if not array or array.consistency == "sequential":
        options.append('consistency="release" if it passes --check-races')
    return ", or ".join(options)
