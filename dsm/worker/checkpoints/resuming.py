"""Restores a checkpoint before the program gets its node.

The ranks first verify all files, so a damaged checkpoint leaves the cluster unchanged.  The lowest rank then
creates the regions, and each rank fills its share.  Heaps return to their old addresses, because programs
store the addresses of blocks.
"""

import gc
import math
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec

from dsm.base.limits import OS_PAGE_BYTES
from dsm.base.settings import settings
from dsm.base.types import JOB_BARRIER, HeapOptions, RegionOptions
from dsm.errors import UsageError
from dsm.system.files.checkpoint_directory import data_path
from dsm.system.files.checkpoint_manifest import Manifest, SavedRegion, damaged, read_manifest
from dsm.worker.checkpoints import data_files
from dsm.worker.checkpoints.progress import CheckpointBar
from dsm.worker.checkpoints.team import HeapContents, Team
from dsm.worker.files.loading import source_for
from dsm.worker.synchronization import Atomic


class Resumption:
    """One rank's part in restoring a checkpoint."""

    _manifest: Manifest

    def __init__(self, team: Team, checkpoint: Path) -> None:
        self._team = team
        self._checkpoint = checkpoint
        self._heaps: dict[str, HeapContents] = {}
        #: The node of each rank.
        self._nodes: list[int] = []

    def run(self) -> Manifest:
        """Restore it together with the other ranks; return its manifest, or raise `TeamError`."""
        team = self._team
        self._nodes = team.each(self._check)
        with self._show_bar("checking") as bar:
            shares = team.each(lambda: self._sum(bar))
        team.first(lambda: self._verify(data_files.combine_checksums(shares)))
        with self._show_bar("restoring") as bar:
            numbers = team.first(self._create)
            team.each(lambda: self._read(numbers, bar))
        return self._manifest

    def _show_bar(self, verb: str) -> closing[CheckpointBar]:
        bar = CheckpointBar(self._team, verb, self._manifest.step, self._manifest.regions)
        bar.show_now()
        return closing(bar)

    def _check(self) -> int:
        manifest = self._manifest = read_manifest(self._checkpoint)
        if manifest.heaps:  # reference cycles may hold an earlier job's views at their addresses
            gc.collect()
        for each in manifest.regions + manifest.heaps:  # another host may have saved them
            each.page_size = max(each.page_size, OS_PAGE_BYTES)
        if self._team.position == 0:
            for index, saved in enumerate(manifest.regions):
                data_files.check_size(data_path(self._checkpoint, index), saved)
                if saved.writer is not None and saved.writer > max(self._team.ranks):
                    raise UsageError(
                        f"cannot resume from {self._checkpoint}: {saved.name!r} has writer={saved.writer}, "
                        f"and this job has no such rank. Start at least {saved.writer + 1} workers"
                    )
            existing = self._team.attachment.inventory()
            taken = {it.options.name for it in existing.regions} & {it.name for it in manifest.regions}
            taken |= {it.options.name for it in existing.heaps} & {it.name for it in manifest.heaps}
            if name := min(filter(None, taken), default=None):
                raise UsageError(
                    f"cannot resume from {self._checkpoint}: {name!r} already exists in this cluster. "
                    "Restart the nodes"
                )
        return self._team.attachment.node_id

    def _pieces(self, index: int, bar: CheckpointBar) -> Iterator[tuple[int, bytes]]:
        saved = self._manifest.regions[index]
        share = data_files.share_of(saved, self._team.position, len(self._team.ranks))
        for start, data in data_files.read_share(data_path(self._checkpoint, index), saved, share):
            bar.reach(saved, share, start)
            yield start, data

    def _sum(self, bar: CheckpointBar) -> list[int]:
        sums = []
        for index, saved in enumerate(self._manifest.regions):
            sums.append(data_files.checksum_of(self._pieces(index, bar)))
            bar.finish(saved)
        return sums

    def _verify(self, checksums: list[int]) -> None:
        for index, saved in enumerate(self._manifest.regions):
            if checksums[index] != saved.checksum:
                path = data_path(self._checkpoint, index)
                raise damaged(path, f"({saved.name or saved.heap!r}) does not match its checksum")

    def _open_heaps(self) -> None:
        for saved in self._manifest.heaps:
            options = msgspec.convert(saved, HeapOptions, from_attributes=True)
            self._heaps[saved.name] = self._team.open_heap(options)

    def _create(self) -> list[int]:
        self._open_heaps()
        for name, value in self._manifest.atomics.items():
            if not name.startswith(JOB_BARRIER):  # those refer to the old job's calls by their numbers
                Atomic(self._team.attachment.cluster, self._team.objects.get("atomic", name)).store(value)
        regions, live = self._manifest.regions, self._team.attachment.nodes()
        numbers = [0] * len(regions)
        # Regions that can be anywhere go last.
        for index, saved in sorted(enumerate(regions), key=lambda it: it[1].address or math.inf):
            options = self._options(saved, live)
            if saved.on_demand:
                path = str(data_path(self._checkpoint, index))
                source = source_for(self._team.regions, path, saved.offset)
                options = msgspec.structs.replace(options, source=source)
            region, _ = self._team.regions.create(options, address=saved.address)
            numbers[index] = region.number
            if saved.heap and saved.use == "block":
                self._heaps[saved.heap].count_direct_block()
        return numbers

    def _options(self, saved: SavedRegion, live: tuple[int, ...]) -> RegionOptions:
        placement, replicas = saved.home, saved.replicas
        nodes = sorted(set(self._nodes)) if saved.heap else live  # a pool needs a worker on its node
        if isinstance(placement, int) and placement not in nodes:
            placement = nodes[placement % len(nodes)]
        if default := settings.default_replicas:
            replicas = max(replicas or 0, default)
        options = msgspec.convert(saved, RegionOptions, from_attributes=True)
        return msgspec.structs.replace(options, home=placement, replicas=replicas, origin="checkpoint")

    def _read(self, numbers: list[int], bar: CheckpointBar) -> None:
        self._open_heaps()
        requested = {heap.name: heap.requested for heap in self._manifest.heaps}
        for index, saved in enumerate(self._manifest.regions):
            if saved.heap and saved.blocks:
                self._restore_blocks(saved.heap, numbers[index], saved, requested.pop(saved.heap, 0))
            region = self._team.regions.open(numbers[index])
            with region._filling():
                data_files.fill_region(self._team, region, self._pieces(index, bar))
            bar.finish(saved)

    def _restore_blocks(self, heap: str, number: int, saved: SavedRegion, requested: int) -> None:
        """Add an extent to its pool, if this is the lowest rank on the pool's node."""
        node = self._team.regions.open(number).options.home
        if self._nodes.index(int(node)) == self._team.position:
            self._heaps[heap].restore_extent(number, saved.blocks, requested)
