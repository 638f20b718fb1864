"""Connects the update protocol to this node's frames, links and wait (``updates/driver.c``)."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from dsm._native import ffi, lib
from dsm._native.paths import FastPaths
from dsm.base.types import RegionInfo
from dsm.manager.storage.access import WorkerAccess
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.updates.node import Updates

#: Why a node shuts down if its `is_stale` is set.
STALE = (
    "another node died while its changes were on their way, so this node's copies of release arrays are out "
    "of date. Use replicas to survive that"
)
#: The warning for the first race in a region.
RACED = (
    "two nodes have stored to one element without synchronization, and only one of their values remains. "
    "If they are meant to add up, use node.add_at or a lock. If compiled code stores parts of elements, "
    "pass it a view with the dtype of those parts"
)
#: ``prepare(frames, page, count, is_untouched)`` does the work of `dsm_prepare_frames`.
Prepare = Callable[[Frames, int, int, bool], None]


class _Context(NamedTuple):
    frames: Frames
    prepare: Prepare


@ffi.def_extern(error=False)  # type: ignore[untyped-decorator]
def dsm_prepare_frames(region: Any, page: int, count: int, is_untouched: bool) -> bool:
    """Fill untouched frames, or get others ready for use; return False if the region's source has failed."""
    frames, prepare = ffi.from_handle(region.context)
    prepare(frames, page, count, is_untouched)
    region.has_failed = frames.failed
    return not frames.failed


def start_updates(
    node: int, paths: FastPaths, frames: Mapping[int, Frames], access: WorkerAccess, prepare: Prepare
) -> Updates:
    """Return the node's state of the update protocol, which the wait serves from now on."""
    links = paths.control_block.links
    driver = lib.dsm_update_driver_new(node, links, paths.enabled, lib.dsm_prepare_frames)
    if not driver:
        raise MemoryError("cannot allocate the state of the update protocol")
    paths.add(ffi.gc(driver, lib.dsm_update_driver_free), is_essential=True)

    def bind(info: RegionInfo, native: Any) -> None:
        bound = frames[info.region]
        native.context = bound.handle = ffi.new_handle(_Context(bound, prepare))
        native.frames = ffi.cast("uint8_t *", bound.address)
        native.tables = tables = access.tables[info.region].native
        native.page_widths, native.zone_widths = (lib.dsm_ask_widths(tables, it) for it in (False, True))

    return Updates(lib.dsm_update_driver_state(driver), lib.dsm_links_round(links), bind)
