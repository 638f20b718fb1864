"""Damages the payloads that have a structure, and passes them directly to their checks and their users.

A cluster accepts a message only in a certain state, so it tries few variants of each.  This tries thousands,
with frames on the heap, where ASan sees an access that is off by one byte.
"""

from __future__ import annotations

from random import Random

import numpy as np

from dsm._native import ffi, lib
from dsm.protocol.coherence.rows.base import PIECE, parse_operation
from fuzz.updates import change
from sanitizers.damage import damaged_bytes
from sanitizers.workers import BLOCK, ROW_OPERATIONS, random_changes, random_pieces

_SAMPLES, _COPIES = 40, 150
#: The bytes before an entry in an UPDATE.
_PREFIX_BYTES = 8


def _exact(data, kind="uint8_t[]"):
    """Return a copy that has nothing after it."""
    return ffi.from_buffer(kind, np.frombuffer(data, "u1").copy())


def entries(random):
    frame, twin, values = (_exact(bytes(BLOCK)) for _ in range(3))
    whole = _exact(bytes(lib.dsm_entry_max()))
    block, mask = ffi.new("uint32_t *"), ffi.new("uint64_t[64]")
    alternating = (b"\1" * 8 + bytes(8)) * (BLOCK // 16)
    for changes in (alternating, *(random_changes(random).tobytes() for _ in range(_SAMPLES))):
        valid = change(0, changes)[_PREFIX_BYTES:]
        kept = random.choice((ffi.NULL, _exact(random.randbytes(BLOCK // 8), "uint64_t[]")))
        for _ in range(_COPIES):
            entry = _exact(damaged_bytes(random, valid, 2 * BLOCK))
            if lib.dsm_check_entry(entry, len(entry)):
                lib.dsm_read_entry(entry, block, mask, values)
                lib.dsm_store_entry(entry, kept, frame, twin, random.randrange(2))
                lib.dsm_complete_entry(entry, random.choice((2, 4, 8)), frame, whole)
                assert lib.dsm_check_entry(whole, len(whole))


def pieces(random):
    """Follow `RowDriver._asked`."""
    frames = _exact(bytes(BLOCK))
    address = int(ffi.cast("uintptr_t", frames))
    for name in random.sample([*ROW_OPERATIONS, "<f2 <f2"], len(ROW_OPERATIONS) + 1) * 2:
        operation = parse_operation(name)
        valid = random_pieces(random, operation, 1, random.choice((1, 2, 40))).tobytes()
        for _ in range(_COPIES):
            data = damaged_bytes(random, valid, 2 * BLOCK)
            batch = _exact(data[: len(data) - len(data) % PIECE.itemsize], "struct dsm_piece[]")
            items = lib.dsm_pieces_renumber(batch, len(batch))
            if not lib.dsm_pieces_fit(batch, len(batch), BLOCK, operation.item_bytes, items):
                continue
            values = _exact(bytes(items * operation.value_bytes), "char[]")
            if operation.adds:
                lib.dsm_pieces_add(batch, len(batch), address, values, name.encode())
            else:
                lib.dsm_pieces_copy(batch, len(batch), address, values, operation.writes)


def run(seed):
    for target in (entries, pieces):
        target(Random(seed))
