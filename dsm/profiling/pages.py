"""Finds out why a line waits for pages (docs/internals/profiler.md).

Writers cause the waits of all lines that keep using an array, so these lines get one diagnosis.  A remedy
needs evidence that it applies, and a program in tests/helpers/slow_programs.py that proves it.  Without such
evidence, a diagnosis states only the facts.
"""

import itertools
import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import reduce
from operator import and_, or_
from typing import Literal

from dsm.base import fast_paths
from dsm.base.text import join_numbers
from dsm.profiling.axes import Division, memory_axes, read_division, stride_of, written_division
from dsm.profiling.costs import JobCosts, SiteCost, short_place
from dsm.profiling.model import Cause, Diagnosis
from dsm.protocol.wire.monitoring.profile import KEY_BITS, USAGE_CELLS, SampledPage, Site

#: A line *recurs* if a rank faults this often on one page.
_RECURRING_FAULTS = 8
#: It also recurs if it moves the whole array more often than this for each node.
_FIRST_USE_MOVES = 2
#: Fewer faults show no pattern.
_MIN_SCATTERED = 64
#: Writes to a page are random if at most one in so many is at the lowest offset.
_VARIED_WRITES = 6
#: The share of an array that one node must have written first to count as its holder.
_HELD_SHARE = 0.9
#: The share of a line's cells that several writers must use for it to count as sharing.
_SHARED_CELLS = 0.75
#: The same for its sampled pages, and if it thrashes.  Rows of a few pages share only their ends.
_SHARED_PAGES, _THRASHING_SHARED_PAGES = 1 / 4, 1 / 16
#: A page that spans the end of a row has two rows even if ranks divide the columns.  So rows are to blame
#: only if such pages outnumber those with several writers in one row by this factor.
_OTHER_ROWS_FACTOR = 4
#: With more rows in a page, aligning them would waste too much memory.
_MOST_ALIGNED_ROWS = 8
#: Latency dominates while a step moves at most this share of an array, or this many pages for each rank.
_BORDER_SHARE, _BORDER_PAGES = 1 / 8, 16
#: One step may read and write a page, and lose it to a neighbour in between.
_FAULTS_PER_STEP = 4
#: Writes *thrash* if they move the whole array this often.
_THRASHING_MOVES = 8
#: Only an array's costliest lines are compared with each other.
_MAX_PAIRED = 6

_RELEASE = 'use consistency="release" if `dsm run --consistency release --check-races ...` finds no race'
_READ_ROWS = "if you know the rows in advance, read them in one call: node.take(array, indices)"
_WRITE_ROWS = (
    "if you know the rows in advance, write them in one call: "
    "node.add_at(array, indices, values) or array[indices] = values"
)
_COMBINE = "if the changes are sums, collect them in a private array, and node.allreduce() it less often"
_CONTIGUOUS = "give each rank one contiguous block with node.part(); in a reshaped view, divide axis 0"
_FIRST_USE = Diagnosis("first use", "the first access to a page allocates or fetches it")

#: How several nodes write to one page.
_Overlap = Literal["same bytes", "same row", "other rows", "unclear"]


def explain_accesses(job: JobCosts) -> dict[Site, Diagnosis]:
    """Return the main cause of each site of the kind "access"."""
    by_array = defaultdict(list)
    for cost in sorted(job.sites.values(), key=lambda it: -it.seconds):
        if cost.site.kind == "access":
            by_array[cost.site.target].append(cost)
    diagnoses: dict[Site, Diagnosis] = {}
    for name, costs in by_array.items():
        if len(job.recordings) == 1 and job.recordings[0].is_alone:
            alone = _FIRST_USE._replace(explanation="the first access to a page allocates or maps it")
            diagnoses |= {it.site: alone for it in costs}
        elif name in job.arrays:
            analysis = _ArrayAnalysis(job, name, costs)
            diagnoses |= {it.site: analysis.explain(it) for it in costs}
        else:
            diagnoses |= {it.site: Diagnosis("unclear", "pages move between nodes") for it in costs}
    return diagnoses


class _ArrayAnalysis:
    """Explains the sites of one array.  `costs` has them all, the costliest first."""

    def __init__(self, job: JobCosts, name: str, costs: list[SiteCost]) -> None:
        self._job = job
        self._costs = costs
        self._by_node = job.arrays[name]
        self._array = array = next(iter(self._by_node.values()))
        self._name = repr(name) if array.is_array and name[0] != "(" else name
        self._row_bytes = max(1, stride_of(array, memory_axes(array)[0])) if array.shape else 1
        self._moved_bytes = job.moved_bytes(name)
        # The pages of a `release` array stop faulting, but its diffs show that they are still in use.
        has_diffs = self._moved_bytes - sum(it.moved_bytes for it in costs) > array.nbytes
        has_diffs &= array.consistency == "release"
        # First use brings each page to each node once.  Prefetching can move more with few faults.
        first_use_bytes = _FIRST_USE_MOVES * len(self._by_node) * array.pages * array.page_size
        self._recurring = [
            it
            for it in costs
            if _most_faults(it) >= _RECURRING_FAULTS
            or (array.is_array and it.moved_bytes > first_use_bytes)
            or (has_diffs and (it is costs[0] or _writes(it)))
        ]
        self._divisions = {it: found for it in costs if (found := written_division(it, array))}
        #: Page -> the sampled write faults of each site and node, from the lowest offset.
        self._writes: dict[int, list[tuple[SiteCost, int, SampledPage]]] = defaultdict(list)
        samples = [(it, each.node, page) for it in costs for each, total in it.parts for page in total.pages]
        for sample in sorted(samples, key=lambda it: it[2].first_written):
            if sample[2].writes:
                self._writes[sample[2].key].append(sample)
        writers = (self._explain_writers(it) for it in self._recurring if not _is_random(it))
        self._common = self._explain_transpose() or next(filter(None, writers), None)

    def explain(self, cost: SiteCost) -> Diagnosis:
        """Return the main cause of a site's waits."""
        recurs = cost in self._recurring
        division = self._divisions.get(cost)
        # Random faults miss only the other ranks' blocks, so they seem to divide the first axis too.
        if _is_random(cost) and not (division and (division.is_inner or cost.share_of("indexed_s"))):
            return self._explain_slow_path() or self._explain_scattered(cost)
        if diagnosis := (recurs and self._common) or self._explain_writers(cost):
            return diagnosis
        if recurs or cost.share_of("hot_s") > 0.3:
            return self._common or self._explain_slow_path() or self._explain_exchange(cost)
        if (holder := self._find_holder(cost)) is not None:
            return Diagnosis(
                "one holder",
                f"node {holder} wrote all of {self._name}, so the others must fetch it",
                "let each rank initialize the part that it uses, as in array[node.part(array)] = ...",
            )
        if division and division.is_inner:
            return _FIRST_USE._replace(explanation=f"{self._divides(division)}, and keep using new pages")
        return _FIRST_USE

    # -- the layout --------------------------------------------------------------------------------------

    def _divides(self, division: Division) -> str:
        return f"ranks divide {_name_axes(division.axes)} of {self._name}"

    def _explain_transpose(self) -> Diagnosis | None:
        """Recognize recurring lines that divide different axes, so that no layout suits both."""
        first_sites = {self._initializer(node) for node in self._by_node}
        costs = [
            it for it in self._recurring if it not in first_sites or _most_faults(it) >= _RECURRING_FAULTS
        ]
        for writer, other in itertools.product(costs[:_MAX_PAIRED], repeat=2):
            first, second = self._divisions.get(writer), self._divisions.get(other)
            if not (first and first.has_blocks):
                continue
            if not (second and _conflict(first, second)):
                second = read_division(other, self._array, besides=first.axes)
            if second and second.has_blocks:
                return Diagnosis(
                    "transpose",
                    f"{self._divides(first)} at {short_place(writer.site)}, "
                    f"but {_name_axes(second.axes)} at {short_place(other.site)}",
                    "keep each rank's block in a private array, and transpose with node.alltoall()",
                )
        return None

    def _explain_inner_axis(self, cost: SiteCost, division: Division) -> Diagnosis:
        array, axis = self._array, division.axis
        assert array.shape
        explanation = f"ranks divide axis {axis} of {self._name}, so their parts alternate in memory"
        if others := [it for it in division.axes if it != axis]:
            explanation += f"; they also divide {_name_axes(others)}"
            remedy = self._divide_one_axis(division)
        elif division.has_blocks or array.nbytes // array.shape[axis] >= 2 * array.page_size:
            remedy = self._move_axis(axis)
        else:
            remedy = ""  # the ranks would still share as much
        return self._false_sharing(cost, explanation, remedy, self._thrashes(cost))

    def _divide_one_axis(self, division: Division) -> str:
        """Return how to replace a grid.  In any order of the axes, it would still divide an inner one."""
        shape = self._array.shape
        assert shape
        kept = max(division.axes, key=lambda it: min(shape[it], len(self._job.ranks)))
        dropped = _name_axes([it for it in division.axes if it != kept])
        remedy = f"do not divide {dropped}: give each rank one block of axis {kept}"
        if kept == memory_axes(self._array)[0]:
            return f"{remedy} with node.part({shape[kept]})"
        return f"{remedy}, and {self._move_axis(kept)}"

    def _move_axis(self, axis: int) -> str:
        """Return how to make an inner axis the slowest."""
        array = self._array
        assert array.shape
        if axis in (0, len(array.shape) - 1):
            return f'create {self._name} with order="{"F" if axis else "C"}"'
        moved = [axis, *(it for it in range(len(array.shape)) if it != axis)]
        shape = tuple(array.shape[it] for it in moved)
        back = tuple(moved.index(it) for it in range(len(moved)))
        return f"store that axis first: node.array({self._argument()}, {shape}, ...).transpose{back}"

    def _separate_rows(self, cost: SiteCost, is_small: bool) -> str:
        array = self._array
        if array.name.startswith("(heap ") and is_small:
            return f"give each rank its own block from heap.alloc(..., align={array.page_size})"
        if not (array.is_array and array.shape) or array.has_aligned_rows:
            return ""
        rows = array.shape[memory_axes(array)[0]]
        is_affordable = rows <= max(_MOST_ALIGNED_ROWS * array.pages, len(self._job.ranks))
        if array.order == "C" and is_affordable and _most_faults(cost) >= _RECURRING_FAULTS:
            return f'give each row its own pages: node.array({self._argument()}, ..., align="rows")'
        return _CONTIGUOUS if array.pages >= 4 * len(self._job.ranks) else ""

    def _argument(self) -> str:
        return "None" if self._array.name[0] == "(" else json.dumps(self._array.name, ensure_ascii=False)

    # -- several writers ---------------------------------------------------------------------------------

    def _explain_writers(self, cost: SiteCost) -> Diagnosis | None:
        """Explain a site if several nodes write to its pages, apart from the borders of their blocks."""
        written = {page.key for _, total in cost.parts for page in total.pages if page.writes}
        overlaps = Counter(filter(None, (self._overlap(key, cost) for key in written)))
        borders = len({recording.node for recording, _ in cost.parts}) - 1
        is_small = self._is_small(cost, overlaps.total())
        share = _THRASHING_SHARED_PAGES if self._thrashes(cost) else _SHARED_PAGES
        most_borders = 0 if is_small else max(2 * borders + 1, share * len(written))
        are_many = overlaps.total() > most_borders or 2 * overlaps["same bytes"] > len(written)
        are_many = are_many or self._has_several_writers(cost)
        division, recurs = self._divisions.get(cost), cost in self._recurring
        if not division and are_many:  # a read has made the pages writable
            division = read_division(cost, self._array)
        is_costly = are_many or recurs or cost.moved_bytes > self._array.nbytes / 3
        if division and division.is_inner and is_costly:
            return self._explain_inner_axis(cost, division)
        if not are_many or (division and not is_small):
            return None
        if is_small and not all(map(_writes, self._recurring)):
            return None  # the readers would still fetch each writer's page
        overlap = max(overlaps, key=overlaps.__getitem__, default="unclear")
        if overlap == "same bytes":
            explanation = f"several ranks write the same elements of {self._name}"
            return (
                Diagnosis("true sharing", explanation, _COMBINE * self._is_written_by_all())
                if recurs
                else None
            )
        if overlap != "other rows" or overlaps["other rows"] < _OTHER_ROWS_FACTOR * overlaps["same row"]:
            return self._false_sharing(cost, f"several ranks write to the same pages of {self._name}", "")
        axes = memory_axes(self._array)
        parts = f"indices of axis {axes[0]}" if len(axes) > 1 else "elements"
        parts = parts if self._array.is_array else "bytes"
        explanation = f"ranks write different {parts} in the same pages of {self._name}"
        return self._false_sharing(cost, explanation, self._separate_rows(cost, is_small))

    def _is_small(self, cost: SiteCost, shared_pages: int) -> bool:
        """Return whether the ranks' parts are at most a page each.  In a heap, only the faults show that."""
        if self._array.is_array:
            return self._array.pages <= len(self._job.ranks)
        pages = {page.key for _, total in cost.parts for page in total.pages}
        return shared_pages == len(pages) <= len(self._job.ranks)

    def _false_sharing(
        self, cost: SiteCost, explanation: str, remedy: str, thrashes: bool = False
    ) -> Diagnosis:
        remedies = filter(None, (remedy, self._release(cost, thrashes)))
        return Diagnosis("false sharing", explanation, "; or ".join(remedies))

    def _overlap(self, key: int, cost: SiteCost) -> _Overlap | None:
        """Compare where the nodes begin to write in a page.  Another line may only initialize it."""
        lowest: dict[int, tuple[SiteCost, SampledPage]] = {}
        for writer, node, page in self._writes[key]:
            if writer is cost or page.writes >= _RECURRING_FAULTS:
                lowest.setdefault(node, (writer, page))
        pages = [page for _, page in lowest.values()]
        if len(pages) < 2:
            return None
        if 2 * len({it.first_written for it in pages}) <= len(pages):
            return "same bytes" if all(writer is cost for writer, _ in lowest.values()) else None
        # Interleaved slices overlap too, but each one keeps beginning at the same byte.
        overlap = any(low.last_written >= high.first_written for low, high in itertools.pairwise(pages))
        vary = sum(it.writes for it in pages) >= _VARIED_WRITES * sum(it.first_writes for it in pages)
        start = key % (1 << KEY_BITS) * self._array.page_size
        rows = {(start + it.first_written) // self._row_bytes for it in pages}
        if len(rows) < len(pages):
            return "same row"
        return "unclear" if overlap and vary else "other rows"

    def _is_written_by_all(self) -> bool:
        """Return whether all writers use the same cells.  In a transpose, each node has some of its own."""
        cells = [int.from_bytes(it.written) for it in self._by_node.values() if it.written_at] or [0]
        return reduce(and_, cells).bit_count() >= _SHARED_CELLS * reduce(or_, cells).bit_count()

    def _has_several_writers(self, cost: SiteCost) -> bool:
        """Return whether several nodes update the same parts of a `release` array, all in this one line.

        Such pages fault only once, and a read can make them writable, so the samples may show no two writers.
        """
        once = twice = 0
        for array in self._by_node.values() if self._costs == [cost] else ():
            if array.is_array and array.consistency == "release" and array.written_at:
                cells = int.from_bytes(array.read) | int.from_bytes(array.written)
                once, twice = once | cells, twice | once & cells
        return twice.bit_count() > max(_MIN_SCATTERED, _SHARED_CELLS * once.bit_count())

    # -- exchanges ---------------------------------------------------------------------------------------

    def _thrashes(self, cost: SiteCost) -> bool:
        return _writes(cost) and cost.moved_bytes > _THRASHING_MOVES * self._array.nbytes

    def _release(self, cost: SiteCost, needs_no_steps: bool = False) -> str:
        """Recommend `release` if the pages move in steps that synchronization separates.

        Ranks that write disjoint parts need no such steps.
        """
        steps = self._job.steps
        is_ordered = steps >= _RECURRING_FAULTS and _most_faults(cost) <= _FAULTS_PER_STEP * steps
        may_switch = self._array.consistency == "sequential" and not self._explain_slow_path()
        return _RELEASE if may_switch and (is_ordered or needs_no_steps) else ""

    def _explain_exchange(self, cost: SiteCost) -> Diagnosis:
        """`release` saves the faults of an exchange, but not its bytes."""
        array, step_bytes = self._array, self._moved_bytes / max(1, self._job.steps)
        border_bytes = _BORDER_PAGES * array.page_size * len(self._job.ranks)
        if step_bytes > max(_BORDER_SHARE * array.nbytes, border_bytes):
            return Diagnosis("true sharing", f"ranks keep exchanging much of {self._name}")
        explanation = f"ranks keep exchanging a few pages of {self._name}, such as the borders of their parts"
        return Diagnosis("true sharing", explanation, self._release(cost))

    def _explain_scattered(self, cost: SiteCost) -> Diagnosis:
        """Rows by index help if the line waits for each short row.  dsm already batches fancy indices."""
        array = self._array
        cause: Cause = "scattered writes" if _writes(cost) else "scattered reads"
        is_short = self._row_bytes <= array.page_size or cost.share_of("jump_s") > 0.7
        if is_short and cost.share_of("indexed_s") < 0.05:
            remedy = _WRITE_ROWS if _writes(cost) else _READ_ROWS
        else:
            remedy = self._release(cost) if self._thrashes(cost) else ""
        return Diagnosis(cause, f"ranks access {self._name} at scattered places", remedy)

    def _explain_slow_path(self) -> Diagnosis | None:
        """Plans and announcements hide most waits of exchanges and fancy indices, unless they are off."""
        obstacles = fast_paths.by_cost(it for array in self._by_node.values() for it in array.obstacles)
        obstacle = next(filter(fast_paths.prevents_prefetching, obstacles), None)
        if obstacle is None:
            return None
        remedy = "create the array with replicas=0 if you can compute it again" * (obstacle == "replicas")
        return Diagnosis("slow path", f"the array has {fast_paths.explain(obstacle)}", remedy)

    def _initializer(self, node: int) -> SiteCost | None:
        """Return the site at which a node first wrote to the array."""
        number, sites = self._by_node[node].initializer, self._job.sites
        recording = next(it for it in self._job.recordings if it.node == node)
        return None if number is None else sites.get(recording.sites[number])

    def _find_holder(self, cost: SiteCost) -> int | None:
        """Return the node that alone initialized nearly all of the array, if mostly others wait at a site."""
        writers = [(it.written_at, node) for node, it in self._by_node.items() if it.written_at]
        if not writers or not self._array.is_array:
            return None
        _, node = min(writers)
        array, initializer = self._by_node[node], self._initializer(node)
        if initializer and any(recording.node != node for recording, _ in initializer.parts):
            return None
        held = int.from_bytes(array.initialized).bit_count() / min(array.pages, USAGE_CELLS)
        own_s = sum(total.seconds for recording, total in cost.parts if recording.node == node)
        return node if held >= _HELD_SHARE and 2 * own_s < cost.seconds else None


def _name_axes(axes: Sequence[int]) -> str:
    return f"{'axes' if len(axes) > 1 else 'axis'} {join_numbers(axes)}"


def _conflict(first: Division, second: Division) -> bool:
    """Return whether each divides an axis that the other does not.  A line may use only a part of a grid."""
    return not (set(first.axes) <= set(second.axes) or set(second.axes) <= set(first.axes))


def _most_faults(cost: SiteCost) -> int:
    """Return how often a rank has faulted on one page, at most."""
    return max((page.faults for _, total in cost.parts for page in total.pages), default=0)


def _writes(cost: SiteCost) -> bool:
    return cost.share_of("write_s") > 0


def _is_random(cost: SiteCost) -> bool:
    """Return whether a site uses fancy indices, or faults in a random order."""
    indexed, jumps = cost.share_of("indexed_s"), cost.share_of("jump_s")
    if indexed > 0.05 and indexed + jumps > 0.5:  # announced pages may leave again
        return True
    # Every second random fault goes to a lower page.  A loop over a few slices returns to the same pages.
    is_unordered = jumps > 0.4 and 0.35 * jumps < cost.share_of("backward_s") < 0.7 * jumps
    return cost.count >= _MIN_SCATTERED and is_unordered and cost.share_of("hot_s") < 0.5
