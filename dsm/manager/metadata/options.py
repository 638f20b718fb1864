"""Checks the options with which regions, heaps and synchronization objects are created."""

import msgspec

from dsm.base.limits import (
    HEAP_CONSISTENCIES,
    HEAP_KINDS,
    HEAP_MANAGERS,
    MAX_DIMENSIONS,
    MAX_NAME_BYTES,
    MAX_PAGE_BYTES,
    MAX_RANK,
    MAX_REGION_BYTES,
    MAX_REPLICAS,
    MAX_STALENESS_NS,
    MIN_PAGE_BYTES,
    MIN_STALENESS_NS,
    OS_PAGE_BYTES,
)
from dsm.base.types import (
    CONSISTENCIES,
    MAX_PARTIES,
    MAX_UNITS,
    PLACEMENTS,
    USES,
    ArrayLayout,
    HeapOptions,
    RegionOptions,
    SyncObject,
)
from dsm.errors import UsageError

SYNC_KINDS = ("lock", "rwlock", "semaphore", "condition", "event", "barrier", "atomic")
#: Highest number of a synchronization object; it must fit in a 32-bit header field.
MAX_OBJECT = 2**32 - 1
#: Maximum number of characters of a value that error messages show.
_SHOWN = 80


def check_name(what: str, name: str) -> None:
    """Raise `UsageError` unless `name` is valid.  `what` is the kind of object, for the error message."""
    if not name:
        raise UsageError(f"the {what} name is empty; use at least one character")
    if not name.isprintable():
        raise UsageError(
            f"the {what} name {_short(name)} contains characters that cannot be printed, such as line "
            "breaks. Use letters, digits, spaces and punctuation."
        )
    size = len(name.encode())
    if size > MAX_NAME_BYTES:
        raise UsageError(
            f"the {what} name {_short(name)} has {size} bytes in UTF-8; the limit is {MAX_NAME_BYTES}. "
            "Choose a shorter one."
        )


def check_options(options: RegionOptions, members: tuple[int, ...]) -> RegionOptions:
    """Return the options with an all-zero `fill` replaced by an empty one; raise `UsageError` if invalid.

    Parameters
    ----------
    options
        Options of the new region.
    members
        Live nodes.  If `options.home` is a number, it must be one of them.
    """
    if options.name is not None:
        check_name("region", options.name)
    if not 0 <= options.nbytes <= MAX_REGION_BYTES:
        raise UsageError(
            f"cannot create a region of nbytes={options.nbytes}: the limit is {MAX_REGION_BYTES}. Divide the "
            "data among several regions."
        )
    _check_page_size(options.page_size)
    _check_consistency(options.consistency)
    _check_staleness(options)
    _check_home(options.home, members)
    if not 0 <= (options.replicas or 0) <= MAX_REPLICAS:
        raise UsageError(f"replicas={options.replicas} is invalid; use 0 to {MAX_REPLICAS} backups")
    if not 0 <= (options.writer or 0) <= MAX_RANK:
        raise UsageError(f"writer={options.writer} is not a rank; use 0 to {MAX_RANK}")
    if options.layout is not None:
        _check_layout(options.layout)
    if options.use not in USES:
        raise UsageError(f"use={_short(options.use)} is unknown; use one of {', '.join(USES)}")
    if options.heap is not None:
        check_name("heap", options.heap)
    if options.fill and not options.fill.strip(b"\0"):
        return msgspec.structs.replace(options, fill=b"")
    return options


def _check_page_size(page_size: int) -> None:
    if page_size & (page_size - 1) or not OS_PAGE_BYTES <= page_size <= MAX_PAGE_BYTES:
        raise UsageError(
            f"page_size={page_size} is not a power of two from {OS_PAGE_BYTES} to {MAX_PAGE_BYTES}. "
            f"Use {OS_PAGE_BYTES}, {4 * OS_PAGE_BYTES} or {16 * OS_PAGE_BYTES}, for example."
        )


def _check_consistency(consistency: str) -> None:
    if consistency not in CONSISTENCIES:
        known = " or ".join(f'"{model}"' for model in CONSISTENCIES)
        raise UsageError(f"consistency={_short(consistency)} is unknown; use {known}")


def _check_staleness(options: RegionOptions) -> None:
    staleness = options.max_staleness_ns
    if options.consistency != "bounded":
        if staleness:
            raise UsageError(
                f'cannot use max_staleness with consistency="{options.consistency}". Omit max_staleness, '
                'or use consistency="bounded".'
            )
    elif not MIN_STALENESS_NS <= staleness <= MAX_STALENESS_NS:
        raise UsageError(
            f"max_staleness is {staleness} ns; it must be from {MIN_STALENESS_NS} to {MAX_STALENESS_NS} ns"
        )


def _check_home(home: str | int, members: tuple[int, ...]) -> None:
    if isinstance(home, int):
        if home not in members:
            live = ", ".join(map(str, members))
            raise UsageError(f"home={home} is not a live node; the live nodes are {live}")
    elif home not in PLACEMENTS:
        known = ", ".join(f'"{each}"' for each in PLACEMENTS)
        raise UsageError(f"home={_short(home)} is unknown; use {known} or the number of a node")


def _check_layout(layout: ArrayLayout) -> None:
    if layout.order not in ("C", "F"):
        raise UsageError(f'order={_short(layout.order)} is unknown; use "C" or "F"')
    if len(layout.shape) > MAX_DIMENSIONS:
        raise UsageError(
            f"the shape has {len(layout.shape)} dimensions; numpy allows at most {MAX_DIMENSIONS}"
        )
    if any(length < 0 for length in layout.shape):
        raise UsageError(f"shape={layout.shape} has a negative length; use 0 or more")


def differences(existing: RegionOptions, asked: RegionOptions) -> list[str]:
    """Describe each difference between two normalized sets of options.

    Fill values are compared as bytes, so that nan equals nan.
    """
    found: list[str] = []
    pairs: list[tuple[str, object, object]] = []
    old, new = existing.layout, asked.layout
    if old is not None and new is not None:
        pairs += [(field, getattr(old, field), getattr(new, field)) for field in old.__struct_fields__]
    elif old is not new:
        kinds = ("raw bytes", "an array")
        found.append(f"it is {kinds[old is not None]}, not {kinds[new is not None]}")
    if existing.pickled != asked.pickled:
        found.append("it holds another kind of object, or arrays with other shapes or dtypes")
    elif asked.pickled:  # equal objects can have pickles of different lengths
        asked = msgspec.structs.replace(asked, nbytes=existing.nbytes)
    for field in ("nbytes", "page_size", "consistency", "max_staleness_ns", "home", "fill", "writer"):
        pairs.append((field, getattr(existing, field), getattr(asked, field)))
    if (asked.replicas or 0) > (existing.replicas or 0):
        pairs.append(("replicas", existing.replicas or 0, asked.replicas))
    return found + [f"{field} is {_short(a)}, not {_short(b)}" for field, a, b in pairs if a != b]


def check_same(existing: RegionOptions, asked: RegionOptions) -> None:
    """Raise `UsageError` if the options differ, listing every difference."""
    found = differences(existing, asked)
    if found:
        name = existing.name or ""
        raise UsageError(
            f"cannot open region {name!r}: {'; '.join(found)}. Open it with "
            f"node.open({name!r}), destroy it with node.destroy({name!r}), or choose another name."
        )


def check_heap(options: HeapOptions) -> None:
    """Raise `UsageError` unless these options are valid for a heap."""
    check_name("heap", options.name)
    for field, accepted in (
        ("kind", HEAP_KINDS),
        ("manager", HEAP_MANAGERS),
        ("consistency", HEAP_CONSISTENCIES),
    ):
        value = getattr(options, field)
        if value not in accepted:
            known = " or ".join(f'"{each}"' for each in accepted)
            raise UsageError(f'heap "{options.name}" cannot have {field}={_short(value)}; use {known}')
    _check_page_size(options.page_size)
    if not MIN_PAGE_BYTES <= options.min_system_alloc <= MAX_REGION_BYTES:
        raise UsageError(
            f'heap "{options.name}" cannot have min_system_alloc={options.min_system_alloc}; use '
            f"{MIN_PAGE_BYTES} to {MAX_REGION_BYTES} bytes"
        )
    if options.max_bytes and not MIN_PAGE_BYTES <= options.max_bytes < 1 << 63:
        raise UsageError(
            f'heap "{options.name}" cannot have max_bytes={options.max_bytes}; use at least '
            f"{MIN_PAGE_BYTES} bytes, or 0 for no limit"
        )


def check_same_heap(existing: HeapOptions, asked: HeapOptions, given: tuple[str, ...]) -> None:
    """Raise `UsageError` if the `given` options differ from the heap's, listing every difference."""
    fields = ("kind", "manager", "min_system_alloc", "max_bytes", "page_size", "consistency", "debug")
    pairs = [(field, getattr(existing, field), getattr(asked, field)) for field in fields if field in given]
    found = [f"{field} is {_short(a)}, not {_short(b)}" for field, a, b in pairs if a != b]
    if found:
        name = existing.name
        raise UsageError(
            f"cannot open heap {name!r}: {'; '.join(found)}. Open it with node.heap({name!r}), "
            "destroy it, or choose another name."
        )


def check_sync(kind: str, name: str, value: int, bounded: bool = False) -> None:
    """Raise `UsageError` unless these arguments are valid for a synchronization object."""
    if kind not in SYNC_KINDS:
        known = ", ".join(f'"{each}"' for each in SYNC_KINDS)
        raise UsageError(f"unknown kind of synchronization object {_short(kind)}; use one of {known}")
    check_name(kind, name)
    if kind == "barrier" and not 1 <= value <= MAX_PARTIES:
        raise UsageError(
            f'barrier "{name}" cannot have parties={value}; pass the number of threads that meet there, from '
            f"1 to {MAX_PARTIES}"
        )
    if kind == "atomic" and not -(2**63) <= value < 2**63:
        raise UsageError(
            f'atomic "{name}" cannot have initial={value}; pass an integer from {-(2**63)} to {2**63 - 1}'
        )
    if kind == "semaphore" and not int(bounded) <= value <= MAX_UNITS:
        raise UsageError(
            f'semaphore "{name}" cannot have value={value}; pass the number of units, from {int(bounded)} to '
            f"{MAX_UNITS}"
        )
    if kind == "condition" and not 1 <= value <= MAX_OBJECT:
        raise UsageError(f'condition "{name}" cannot have the lock number {value}; pass a lock')


def check_same_sync(existing: SyncObject, value: int, bounded: bool) -> None:
    """Raise `UsageError` unless `value` and `bounded` match the existing object.

    The initial value of an atomic does not matter.
    """
    kind, name, known = existing.kind, existing.name, existing.value
    if kind == "barrier" and known != value:
        raise UsageError(
            f"cannot open barrier {name!r}: it exists with parties={known}, not {value}. Pass "
            f"parties={known}, or choose another name"
        )
    if kind == "semaphore" and (known, existing.bounded) != (value, bounded):
        raise UsageError(
            f"cannot open semaphore {name!r}: it exists with value={known}, bounded={existing.bounded}, not "
            f"value={value}, bounded={bounded}. Pass the same values, or choose another name"
        )


def check_rank(rank: int, ranks: int) -> None:
    """Raise `UsageError` if `rank` is out of range.  `ranks` is the job's size, or 0 without a launcher."""
    highest = ranks - 1 if ranks else MAX_RANK
    if not 0 <= rank <= highest:
        raise UsageError(
            f"DSM_RANK={rank} is not a rank of this job, which has ranks 0 to {highest}. Set it to one of "
            "them, or unset it."
        )


def _short(value: object) -> str:
    """Format `value` for an error message.  Long values are shortened, and bytes are shown in hex."""
    if isinstance(value, bytes):
        text = f"0x{value.hex()}" if value else "zeros"
    elif isinstance(value, str) and "\n" not in value and '"' not in value and value.isprintable():
        text = f'"{value}"'
    else:
        text = str(value) if isinstance(value, str) and value.isprintable() else repr(value)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}…"
