"""Three implementations of diffs that must agree.

`Shim` is the shim as this machine runs it.  `Plain` is the same C code compiled without instructions that
only some processors have.  `payload` is a slow reference in numpy.
"""

from __future__ import annotations

import ctypes
import struct
import subprocess
from pathlib import Path

import numpy as np

from dsm import _native
from dsm._native import diffs

NATIVE = Path(_native.__file__).parent
PAGE = 4096


def aligned(size):
    memory = np.zeros(size + PAGE, np.uint8)
    return memory[-memory.ctypes.data % PAGE :][:size]


def address(array):
    return diffs.address_of(array.data)


class Shim:
    """The shim as this machine runs it."""

    def diff(self, frames, twins, keep=False):
        pages = frames.size // PAGE
        runs = np.array([[0, pages]], np.int64)
        comparison = diffs.DiffStream(address(frames), address(twins), pages, PAGE, runs, keep)
        buffer = bytearray(pages * diffs.ENTRY_MAX)
        used = comparison.fill(buffer)
        assert comparison.done
        return bytes(buffer[:used])

    def patch(self, frames, payload):
        diffs.PatchTarget(address(frames), -1, frames.size // PAGE, PAGE).patch(payload)


class Plain:
    """The same C code, built for any processor."""

    def __init__(self, directory):
        library = directory / "plain.so"
        flags = [
            "-std=c11",
            "-O2",
            "-Wall",
            "-Wextra",
            "-Werror",
            "-D_GNU_SOURCE",
            "-DDSM_PLAIN",
            "-shared",
            "-fPIC",
        ]
        sources = [str(NATIVE / name) for name in ("manager/diffs/diff.c", "common/signal_safe/os.c")]
        subprocess.run(["gcc", *flags, f"-I{NATIVE}", *sources, "-o", str(library)], check=True)
        self.library = ctypes.CDLL(str(library))
        self.library.dsm_diff.restype = ctypes.c_int64

    def diff(self, frames, twins, keep=False):
        u64, pages = ctypes.c_uint64, frames.size // PAGE
        room = pages * diffs.ENTRY_MAX
        out, cursor, changed = (ctypes.c_uint8 * room)(), (u64 * 3)(), (u64 * (2 * pages + 2))()
        where = u64(address(frames)), u64(address(twins)), u64(pages), 12
        runs = (u64 * 2)(0, pages), u64(1)
        used = self.library.dsm_diff(*where, *runs, keep, cursor, out, u64(room), changed)
        assert cursor[0] == 1
        return bytes(out[:used])

    def patch(self, frames, payload):
        u64, pages = ctypes.c_uint64, frames.size // PAGE
        prepared = (ctypes.c_uint8 * pages)()
        code = self.library.dsm_patch(
            u64(address(frames)), -1, u64(pages), 12, prepared, payload, u64(len(payload)), None, u64(0)
        )
        assert code == 0


# -- the reference -----------------------------------------------------------------------------------------

BLOCK = 4096
RUNS, MASK, FULL, DENSE = 1, 2, 3, 4


def entry(block: int, encoding: int, body: bytes) -> bytes:
    return struct.pack("<IHH", block, encoding, len(body)) + body + b"\0" * (-len(body) % 8)


def runs_of(changed: np.ndarray) -> list[tuple[int, int]]:
    """Return (offset, length) of each run of true values."""
    edges = np.flatnonzero(np.diff(np.concatenate(([False], changed, [False])).astype(np.int8)))
    return [(int(low), int(high - low)) for low, high in edges.reshape(-1, 2)]


def bodies(frame: np.ndarray, twin: np.ndarray) -> dict[int, bytes]:
    """Return every possible encoding of the changes to a block."""
    changed = frame != twin
    if not changed.any():
        return {}
    data = frame[changed].tobytes()
    runs, mask = runs_of(changed), np.packbits(changed, bitorder="little").tobytes()
    found = {
        RUNS: struct.pack("<H", len(runs)) + b"".join(struct.pack("<HH", *run) for run in runs) + data,
        MASK: mask + data,
        DENSE: mask + frame.tobytes(),
    }
    if changed.all():
        found[FULL] = data
    return found


def payload(frames: np.ndarray, twins: np.ndarray, page_size: int, runs: list[tuple[int, int]]) -> bytes:
    """Return the diff of some runs of pages, in the encodings that C chooses."""
    out = b""
    for page, count in runs:
        for block in range(page * page_size // BLOCK, (page + count) * page_size // BLOCK):
            part = slice(block * BLOCK, (block + 1) * BLOCK)
            found = bodies(frames[part], twins[part])
            if found:
                encoding = min(found, key=lambda each: len(found[each]))
                changed = frames[part] != twins[part]
                if changed.sum() >= 3072 and len(runs_of(changed)) > 8:  # faster than packing the bytes
                    encoding = DENSE
                out += entry(block, encoding, found[encoding])
    return out


def parse(data: bytes) -> list[tuple[int, int, dict[int, int]]]:
    """Return (block, encoding, {offset: value}) of each entry."""
    found = []
    at = 0
    while at < len(data):
        block, encoding, length = struct.unpack_from("<IHH", data, at)
        body = data[at + 8 : at + 8 + length]
        if encoding == FULL:
            offsets = list(range(BLOCK))
        elif encoding in (MASK, DENSE):
            bits = np.unpackbits(np.frombuffer(body[:512], np.uint8), bitorder="little")
            offsets, body = np.flatnonzero(bits).tolist(), body[512:]
            body = body if encoding == MASK else bytes(body[offset] for offset in offsets)
        else:
            (count,) = struct.unpack_from("<H", body)
            pairs = [struct.unpack_from("<HH", body, 2 + 4 * i) for i in range(count)]
            offsets = [offset + i for offset, size in pairs for i in range(size)]
            body = body[2 + 4 * count :]
        found.append((block, encoding, dict(zip(offsets, body, strict=True))))
        at += 8 + length + -length % 8
    return found
