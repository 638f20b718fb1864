"""Names the regions and objects that workers wait for, even if they were destroyed meanwhile."""

from collections import OrderedDict

from dsm.base.fast_paths import by_cost
from dsm.base.types import CALL_START, RegionInfo, SyncObject, is_call_barrier, is_internal
from dsm.manager.pages.driver import PageDriver
from dsm.manager.sync.router import Sync
from dsm.protocol.wire.monitoring.profile import ArrayRecording

_MAX_REMEMBERED = 4096


class Targets:
    """Describes targets by their numbers.  It remembers destroyed ones only while `remembers` is set."""

    def __init__(self, pages: PageDriver, sync: Sync) -> None:
        self._pages = pages
        self._sync = sync
        self.remembers = False
        self._arrays: OrderedDict[int, ArrayRecording | None] = OrderedDict()
        self._objects: OrderedDict[int, SyncObject] = OrderedDict()
        #: The traffic of destroyed regions that `take_traffic` has yet to return.
        self._traffic: OrderedDict[int, int] = OrderedDict()
        self._first_of_line: dict[str, int] = {}
        pages.events.on_added.subscribe(self._note_line)
        pages.events.on_ending.subscribe(self._remember_array)
        sync.on_removed.subscribe(self._remember_object)

    def _note_line(self, number: int) -> None:
        line = self._pages.frames[number].region.options.created_at
        if line and len(self._first_of_line) < _MAX_REMEMBERED:
            self._first_of_line.setdefault(line, number)

    def _remember_array(self, number: int) -> None:
        if self.remembers:
            _remember(self._arrays, number, self.array(number))
            if tables := self._pages.access.tables.get(number):
                _remember(self._traffic, number, tables.take_moved())

    def _remember_object(self, info: SyncObject) -> None:
        if self.remembers:
            _remember(self._objects, info.object, info)

    def take_traffic(self, drops_unclaimed: bool = False) -> list[tuple[int, int]]:
        """Return the regions that have had traffic since the last call, each with its bytes."""
        tables = self._pages.access.tables.items()
        traffic = [*self._traffic.items(), *((at, it.take_moved(drops_unclaimed)) for at, it in tables)]
        self._traffic.clear()
        return [(number, nbytes) for number, nbytes in traffic if nbytes]

    def object_name(self, number: int) -> str:
        """Return the name of a synchronization object; empty if it is unknown or belongs to the job."""
        info = self._object(number)
        return "" if not info or is_internal(info.kind, info.name, uses_barriers=False) else info.name

    def starts_calls(self, number: int) -> bool:
        """Return whether an object is the barrier at which ranks wait for the next parallel call."""
        info = self._object(number)
        return bool(info and is_call_barrier(info.name, CALL_START))

    def array(self, number: int) -> ArrayRecording | None:
        """Describe a region, without its usage."""
        frames = self._pages.frames.get(number)
        if frames is None:
            return self._arrays.get(number)
        region = frames.region
        options, layout = region.options, region.options.layout
        return ArrayRecording(
            self._name(region),
            layout.shape if layout else None,
            options.nbytes,
            region.pages,
            options.consistency,
            is_array=options.use == "array",
            order=layout.order if layout else "C",
            page_size=options.page_size,
            has_aligned_rows=bool(layout and layout.align),
            obstacles=by_cost(self._pages.engine.regions[number].obstacles),
        )

    def _object(self, number: int) -> SyncObject | None:
        return self._sync.objects.get(number) or self._objects.get(number)

    def _name(self, region: RegionInfo) -> str:
        options = region.options
        if options.heap:
            return f"(heap {options.heap})"
        if options.use != "array":
            return "(small arrays)" if options.use == "arena" else f"({options.use}s)"
        if options.name or not options.created_at:
            return options.name or f"(unnamed {region.region})"
        # All nodes see the same regions begin, so they agree on the one that gets the short name.
        is_first = self._first_of_line.get(options.created_at, region.region) == region.region
        return f"({options.created_at})" if is_first else f"({options.created_at} #{region.region})"


def _remember[T](table: OrderedDict[int, T], number: int, value: T) -> None:
    table[number] = value
    if len(table) > _MAX_REMEMBERED:
        table.popitem(last=False)
