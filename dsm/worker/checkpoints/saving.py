"""Saves a checkpoint while all ranks are between two steps.

The lowest rank lists the cluster's contents and creates the files.  All ranks write their shares, and then
read back the borders between them.  Finally, the lowest rank commits the checkpoint.
"""

import contextlib
from pathlib import Path

import msgspec

from dsm.base.settings import settings
from dsm.base.types import FENCE, NUMPY_HEAP, OBJECT_HEAP_PREFIX
from dsm.errors import ClosedError
from dsm.system.files.checkpoint_directory import CheckpointDirectory, data_path
from dsm.system.files.checkpoint_manifest import Manifest, SavedRegion
from dsm.worker.checkpoints import data_files
from dsm.worker.checkpoints.progress import CheckpointBar
from dsm.worker.checkpoints.team import REGION_PREFIX, HeapContents, Team
from dsm.worker.synchronization import Atomic


def save(team: Team, directory: CheckpointDirectory, program: str, step: int, announce: bool) -> int:
    """Save a checkpoint together with the other ranks; return its size, or raise `TeamError`.

    With `announce`, the progress bar appears immediately.
    """
    manifest = Manifest(program, step, {}, [], [])
    written: list[tuple[Path, SavedRegion, data_files.WrittenShare]] = []

    def prepare() -> object:
        regions = _describe(team, manifest)
        partial = directory.begin()
        for index, saved in enumerate(manifest.regions):
            region = team.regions.open(regions[index])
            saved.offset = data_files.create_file(data_path(partial, index), region, saved)
        return partial.name, regions, [msgspec.structs.replace(it, blocks=[]) for it in manifest.regions]

    def write() -> list[int]:
        for index, saved in enumerate(contents):
            share = data_files.share_of(saved, team.position, len(team.ranks))
            path = data_path(directory.path / name, index)
            result = data_files.write_share(team, numbers[index], path, saved, share, bar.reach)
            bar.finish(saved)
            written.append((path, saved, result))
        return [result.checksum for _, _, result in written]

    def read_back() -> None:
        for path, saved, result in written:
            data_files.check_borders(path, saved, result.borders)

    def commit() -> None:
        for saved, checksum in zip(manifest.regions, data_files.combine_checksums(shares), strict=True):
            saved.checksum = checksum
        directory.commit(directory.path / name, manifest)

    try:
        name, numbers, described = team.first(prepare)
        contents = msgspec.convert(described, list[SavedRegion])
        with contextlib.closing(CheckpointBar(team, "saving", step, contents)) as bar:
            if announce:
                bar.show_now()
            shares = team.each(write)
            team.each(read_back)
        team.first(commit)
    except BaseException:
        directory.remove_partial()
        raise
    return sum(saved.nbytes for saved in contents)


def _describe(team: Team, manifest: Manifest) -> list[int]:
    """Add the cluster's contents to the manifest; return the numbers of its regions."""
    attachment = team.attachment
    inventory = attachment.inventory()
    for atomic in (each for each in inventory.atomics if each.name != FENCE):
        with contextlib.suppress(ClosedError):  # another thread or process has just destroyed it
            manifest.atomics[atomic.name] = Atomic(attachment.cluster, team.objects.find(atomic), True).load()
    heaps: dict[str | None, HeapContents] = {}
    for options in (each.options for each in inventory.heaps):
        if options.name != NUMPY_HEAP and not options.name.startswith(OBJECT_HEAP_PREFIX):
            heaps[options.name] = team.open_heap(options)
            manifest.heaps.append(heaps[options.name].describe())
    numbers = []
    for region in inventory.regions:
        saved = msgspec.convert(region.options, SavedRegion, from_attributes=True)
        if saved.heap in heaps and saved.use != "lease":
            saved.address = region.address
            if saved.use == "extent":
                saved.blocks = heaps[saved.heap].blocks_in(region)
                if not saved.blocks:
                    continue
        elif saved.use != "array" or saved.name is None or saved.name.startswith(REGION_PREFIX):
            continue
        if saved.heap or saved.replicas == (settings.default_replicas or 0):
            saved.replicas = None
        saved.on_demand = region.options.source is not None
        manifest.regions.append(saved)
        numbers.append(region.region)
    return numbers
