"""Size classes of small objects.

For each class, this module defines the size of its objects, how many make up a batch, how many a worker's
cache holds, and how large a span is.

Up to 128 bytes, sizes are 16 bytes apart.  Above that, each power of two has eight classes, so an object is
at most 12.5 % larger than requested.
"""

from typing import Final

from dsm.errors import UsageError

#: Size of the largest class.  Larger requests get blocks of their own.
MAX_SMALL_BYTES: Final = 256 * 1024
#: Sizes and addresses of objects are multiples of this.
STEP_BYTES: Final = 16
#: Up to this size, classes are one step apart.  Above it, each power of two has `_PARTS` classes.
_LINEAR_BYTES: Final = 128
_PARTS: Final = 8
#: Target size in bytes of a batch that moves between a worker and its manager.  Batches of very small or very
#: large objects deviate from it.
BATCH_BYTES: Final = 64 * 1024
MAX_BATCH: Final = 32
_MIN_BATCH: Final = 2
#: Spans start at a multiple of this size and are at least this long.
GRANULE_BYTES: Final = 16 * 1024


def _sizes() -> list[int]:
    sizes = list(range(STEP_BYTES, _LINEAR_BYTES + 1, STEP_BYTES))
    while sizes[-1] < MAX_SMALL_BYTES:
        power = sizes[-1]
        sizes += range(power + power // _PARTS, 2 * power + 1, power // _PARTS)
    return sizes


#: Size of an object in bytes, by class.
SIZES: Final = tuple(_sizes())
CLASSES: Final = len(SIZES)
#: Number of objects in a batch, by class.
BATCHES: Final = tuple(max(_MIN_BATCH, min(MAX_BATCH, BATCH_BYTES // size)) for size in SIZES)
#: Number of objects that a worker's cache holds before it returns a batch, by class.
CAPACITIES: Final = tuple(2 * batch for batch in BATCHES)


def _span_objects(size: int, batch: int) -> int:
    count = 1
    while count < batch or count * size < GRANULE_BYTES:
        count *= 2
    return count


#: Number of objects in a span, by class.  Always a power of two.
SPAN_OBJECTS: Final = tuple(_span_objects(size, batch) for size, batch in zip(SIZES, BATCHES, strict=True))


def _classes_by_step() -> bytes:
    table = bytearray(1)
    for cls, size in enumerate(SIZES):
        table += bytes([cls]) * (size // STEP_BYTES + 1 - len(table))
    return bytes(table)


#: Smallest class for n bytes, at index ``(n + 15) // 16``.
BY_STEP: Final = _classes_by_step()


def class_of(nbytes: int, align: int = STEP_BYTES) -> int:
    """Return the smallest class whose objects can hold `nbytes` and are aligned to `align`.

    Parameters
    ----------
    nbytes
        0 to `MAX_SMALL_BYTES`; 0 counts as 1.
    align
        A power of two up to `MAX_SMALL_BYTES`.

    Raises
    ------
    UsageError
        No class has such objects.
    """
    if not 0 <= nbytes <= MAX_SMALL_BYTES:
        raise UsageError(f"no size class for {nbytes} bytes: classes hold 0 to {MAX_SMALL_BYTES} bytes")
    cls = BY_STEP[(nbytes + 15) >> 4]
    if align <= STEP_BYTES:
        return cls
    if align & (align - 1) or align > MAX_SMALL_BYTES:
        raise UsageError(
            f"no size class for align={align}: it must be a power of two up to {MAX_SMALL_BYTES}"
        )
    while SIZES[cls] % align:
        cls += 1
    return cls


def span_bytes(cls: int) -> int:
    """Return the size of a span of class `cls` in bytes."""
    return SIZES[cls] * SPAN_OBJECTS[cls]


assert SIZES[-1] == MAX_SMALL_BYTES and CLASSES <= 256, "a class is one byte"
